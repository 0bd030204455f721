# A service proxy in pods, for a cluster with kubeProxy: false. third_party.py builds its image.
apiVersion: v1
kind: ServiceAccount
metadata: {name: service-proxy, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: service-proxy}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "system:node-proxier"}
subjects: [{kind: ServiceAccount, name: service-proxy, namespace: kube-system}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: service-proxy, namespace: kube-system}
spec:
  selector:
    matchLabels: {app: service-proxy}
  template:
    metadata:
      labels: {app: service-proxy}
    spec:
      serviceAccountName: service-proxy
      hostNetwork: true
      tolerations: [{operator: Exists}]
      containers:
        - name: proxy
          image: lab.local/service-proxy:1
          # Containers cannot change the size of the host's connection tracking table.
          args: [--proxy-mode=nftables, --hostname-override=$(NODE_NAME), --conntrack-max-per-core=0]
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            # The Service kubernetes works only after this pod has started.
            - {name: KUBERNETES_SERVICE_HOST, value: 127.0.0.1}
            - {name: KUBERNETES_SERVICE_PORT, value: "6443"}
          securityContext: {privileged: true}
