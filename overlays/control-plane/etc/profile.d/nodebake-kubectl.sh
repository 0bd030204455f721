# kubectl and Helm use admin.conf if an administrator has copied it from the build host. Root needs no such copy.
if [ -z "${KUBECONFIG:-}" ] && grep -qs '^kind: Config' /etc/kubernetes/admin.conf; then
    KUBECONFIG=/etc/kubernetes/admin.conf
    export KUBECONFIG
elif [ -z "${KUBECONFIG:-}" ] && [ "$(id -u)" = 0 ] && [ ! -e "${HOME:-}/.kube/config" ]; then
    KUBECONFIG=/etc/kubernetes/root.conf
    export KUBECONFIG
fi
# kubectl reaches the API server without the site's proxy.
if [ -n "${HTTPS_PROXY:-}${https_proxy:-}" ]; then
    NO_PROXY=$(/usr/local/lib/nodebake/bypass-proxy printenv NO_PROXY)
    export NO_PROXY
fi
