# All components: version, place on the machines, and two sources.
#
# version    upstream's version
# released   a later release, which replaces version for downloads. The digests in release are then for this one.
# install    bin or cni: directories below /opt/nodebake/current. image: each file becomes a container image.
# release    Upstream's binaries. Nodebake downloads them unless the cluster uses Go modules.
#   url        the file itself, or an archive if there is a member
#   member     path of each file in the archive or image
#   image      an OCI image, instead of a url
#   sha256     for each architecture, the SHA-256 of the download or of each file; for an image, that of its index.
#              If a digest is "" or missing, the first download locks upstream's checksum or the digest of the tag.
#   checksums  URL of upstream's list of SHA-256 digests, relative to url. For versions without digests.
# modules    Go modules to build the version from, with modules/<component>/go.mod and go.sum. Nodebake uses them if
#            no release host is reachable, or if `doit source=modules` requires it.
#   packages   the main package of each file. For a component with one file, modules/<component>/<file>.go can replace it.
#   tags       build tags of upstream's release; more_tags adds tags for single files. Components that share
#              Kubernetes' libraries need its tags instead: see .github/INTERNALS.md
#   stamp      Go variables that the linker sets, so that programs report their version
#   cgo        architectures for which a C compiler is needed
#   headers    C library to compile and link with, such as libseccomp
#   version_arguments  arguments that make a program print its version; default: --version; []: it cannot
# definitions  CustomResourceDefinitions
#   url, sha256     for the release: upstream's manifest, and its digest
#   module, folder  for Go modules: a module of the component's go.mod, and its folder with the same definitions
#   later           the url and its sha256, if known, from each later minor version on, in ascending order
#
# A comment names the version that the digests belong to, and the source that states them. Never infer a digest.
#
# Placeholders: {version}; {number}, the version without "v"; {major}; {minor}; {arch}, amd64 or arm64; {file};
# {part}, the file without "<component>-".
#
# To change a version, run `python -m tests.tools.bump kubernetes v1.37.4`. It also changes modules/.

kubernetes:
  version: v1.37.4
  install: bin
  # Digests of v1.37.4: kubernetes/kops at 207335779c.
  release:
    url: https://dl.k8s.io/release/{version}/bin/linux/{arch}/{file}
    checksums: "{url}.sha256"
    sha256:
      amd64:
        kube-apiserver: e577946745b75dde78963ea034a0bc5928226af7be96523cc6ce1e0bac134715
        kube-controller-manager: eaffef3cd536741b6d55575d729dc5e58613a62079efdc727e92c165e3689099
        kube-scheduler: 16d7e088a0ddf345e9552251d637a2d0b40006a5ad20b37991779adcbaff6fb6
        kube-proxy: a53368b143e9b5985de14c141f4a0191504111a764118b901aa3a8cc1ff54154
        kubelet: a5ff029af81e589483737d40bf1e1a755bdee0cc84eebddcb270999cfbe209cf
        kubectl: dbb78632a3ce9f64c5dbe98bf4200d3063ef67f806745cdf95caf0e1497f4ca8
      arm64:
        kube-apiserver: 684a9d943383e94eaf83c04883949faa83d7e1b8cf1ddbad747ff67cd66e6d41
        kube-controller-manager: d8778af88420ee83fdfcc9641e35b04d87b305efbe9b2361e8940d7946e3533f
        kube-scheduler: 214fbb1b11e49f7064f0a1e03c6fd192be10dd7aae370c6bc8845365fd185cf9
        kube-proxy: 7ced841ec477a9dc968eca956145f9fd2fcb1fed665649c5997c69878ff5b8e6
        kubelet: de1384450c1fb83199883eedfbd747d7722c88d3ba6ea78251cdb606bc1b4fbc
        kubectl: 266da77a984d697e61062c7e37ddfee81b95804913ea7e564a9188a04784d871
  modules:
    packages:
      kube-apiserver: k8s.io/kubernetes/cmd/kube-apiserver
      kube-controller-manager: k8s.io/kubernetes/cmd/kube-controller-manager
      kube-scheduler: k8s.io/kubernetes/cmd/kube-scheduler
      kube-proxy: k8s.io/kubernetes/cmd/kube-proxy
      kubelet: k8s.io/kubernetes/cmd/kubelet
      kubectl: k8s.io/kubernetes/cmd/kubectl
    tags: &kubernetes-tags [selinux, notest, grpcnotrace]
    stamp:
      k8s.io/client-go/pkg/version.gitVersion: "{version}"
      k8s.io/client-go/pkg/version.gitMajor: "{major}"
      k8s.io/client-go/pkg/version.gitMinor: "{minor}"
      k8s.io/client-go/pkg/version.gitTreeState: clean
      k8s.io/client-go/pkg/version.buildDate: "2026-01-01T00:00:00Z"  # fixed, so that builds are reproducible
      k8s.io/component-base/version.gitVersion: "{version}"
      k8s.io/component-base/version.gitMajor: "{major}"
      k8s.io/component-base/version.gitMinor: "{minor}"
      k8s.io/component-base/version.gitTreeState: clean
      k8s.io/component-base/version.buildDate: "2026-01-01T00:00:00Z"
    version_arguments:
      kubectl: [version, --client]

etcd:
  version: v3.7.5
  install: bin
  # Digests of v3.7.5: kubernetes-sigs/kubespray at bd87c7f3f.
  release:
    url: https://github.com/etcd-io/etcd/releases/download/{version}/etcd-{version}-linux-{arch}.tar.gz
    checksums: SHA256SUMS
    member: etcd-{version}-linux-{arch}/{file}
    sha256:
      amd64: c94423a71b2fd7ce4f291968ae7d7bc76194ee16b99d2d8a83001f25f64712b4
      arm64: f213bf7cad661ff125d07dae8f9453425861a214e27946eab7d71babba20b9db
  modules:
    packages:
      etcd: go.etcd.io/etcd/server/v3
      etcdctl: go.etcd.io/etcd/etcdctl/v3
      etcdutl: go.etcd.io/etcd/etcdutl/v3
    version_arguments:
      etcdctl: [version]
      etcdutl: [version]

containerd:
  version: v2.3.9  # 2.3 has long-term support
  install: bin
  # Digests of v2.3.9: kubernetes-sigs/kubespray at bd87c7f3f.
  release:
    url: https://github.com/containerd/containerd/releases/download/{version}/containerd-{number}-linux-{arch}.tar.gz
    checksums: "{url}.sha256sum"
    member: bin/{file}
    sha256:
      amd64: 53b589b39b35444d712dfc605754adb72b866fe14b09b991706ef50475fa5736
      arm64: ed7d26cbf312ff51162888821d92170b18f55ed5776a585bf67cecae87c62e26
  modules:
    packages:
      containerd: github.com/containerd/containerd/v2/cmd/containerd
      ctr: github.com/containerd/containerd/v2/cmd/ctr
      containerd-shim-runc-v2: github.com/containerd/containerd/v2/cmd/containerd-shim-runc-v2
    tags: [urfave_cli_no_docs, osusergo, netgo, static_build]
    more_tags:
      containerd-shim-runc-v2: [no_grpc]
    stamp:
      github.com/containerd/containerd/v2/version.Version: "{version}"

runc:
  version: v1.5.4
  install: bin
  # Digests of v1.5.4: kubernetes-sigs/kubespray at bd87c7f3f.
  release:
    url: https://github.com/opencontainers/runc/releases/download/{version}/runc.{arch}
    checksums: runc.sha256sum
    sha256:
      amd64: cb3340bc6f990d86cb1bd0167f2e74fdf0c035238adac367960f623838f95a1c
      arm64: bfe0d025eef4c1da81e025e8cca5cc542063ae166d0c870fa63ebee640ca8124
  modules:
    packages:
      runc: github.com/opencontainers/runc
    tags: [seccomp, urfave_cli_no_docs, netgo, osusergo]
    cgo: [amd64, arm64]
    headers: libseccomp

cni-plugins:
  version: v1.9.1
  install: cni
  # Digests of v1.9.1: kubernetes-sigs/kubespray at bd87c7f3f.
  release:
    url: https://github.com/containernetworking/plugins/releases/download/{version}/cni-plugins-linux-{arch}-{version}.tgz
    checksums: "{url}.sha256"
    member: "{file}"
    sha256:
      amd64: b98f74a0f8522f0a83867178729c1aa70f2158f90c45a2ca8fa791db1c76b303
      arm64: 56171987d3947707c3563db2f4001bccaf50fd63468611b9f3cbecb1375ee7ec
  modules:
    packages:
      bandwidth: github.com/containernetworking/plugins/plugins/meta/bandwidth
      bridge: github.com/containernetworking/plugins/plugins/main/bridge
      dhcp: github.com/containernetworking/plugins/plugins/ipam/dhcp
      dummy: github.com/containernetworking/plugins/plugins/main/dummy
      firewall: github.com/containernetworking/plugins/plugins/meta/firewall
      host-device: github.com/containernetworking/plugins/plugins/main/host-device
      host-local: github.com/containernetworking/plugins/plugins/ipam/host-local
      ipvlan: github.com/containernetworking/plugins/plugins/main/ipvlan
      loopback: github.com/containernetworking/plugins/plugins/main/loopback
      macvlan: github.com/containernetworking/plugins/plugins/main/macvlan
      portmap: github.com/containernetworking/plugins/plugins/meta/portmap
      ptp: github.com/containernetworking/plugins/plugins/main/ptp
      sbr: github.com/containernetworking/plugins/plugins/meta/sbr
      static: github.com/containernetworking/plugins/plugins/ipam/static
      tap: github.com/containernetworking/plugins/plugins/main/tap
      tuning: github.com/containernetworking/plugins/plugins/meta/tuning
      vlan: github.com/containernetworking/plugins/plugins/main/vlan
      vrf: github.com/containernetworking/plugins/plugins/meta/vrf
    stamp:
      github.com/containernetworking/plugins/pkg/utils/buildversion.BuildVersion: "{version}"

flannel:
  version: v0.28.10  # the newest release whose Go modules could all be verified
  install: bin
  # Digests of v0.28.10: chenhunghan/bend-vk8s at 3b7d38765c, the only source that was found.
  release:
    image: ghcr.io/flannel-io/flannel:{version}
    member: opt/bin/{file}
    sha256: f26b2403273cbbce2bdc262c62e7a6e74c0031b139df247fa0fd5801cb9f639d
  modules:
    packages:
      flanneld: github.com/flannel-io/flannel
    tags: [netgo, osusergo]
    cgo: [amd64]  # only there, flannel's udp backend is written in C
    stamp:
      github.com/flannel-io/flannel/pkg/version.Version: "{version}"

coredns:
  version: v1.14.7
  install: image
  # Digests of v1.14.7: several public repositories.
  release:
    url: https://github.com/coredns/coredns/releases/download/{version}/coredns_{number}_linux_{arch}.tgz
    checksums: "{url}.sha256"
    member: coredns
    sha256:
      amd64: 9a09356438c6d9591cb80011a2a7a52f87fc3a113f6690e41f243f98b98faac9
      arm64: bf26782d19b5340e3e6cb50f1ed6df72f58e4a30932c79d167f0f0a8b1e92e16
  modules:
    packages:
      coredns: github.com/coredns/coredns
    tags: *kubernetes-tags

cri-tools:
  version: v1.36.0  # the newest version that both sources have
  install: bin
  # Digests of v1.36.0: kubernetes-sigs/kubespray at bd87c7f3f.
  release:
    url: https://github.com/kubernetes-sigs/cri-tools/releases/download/{version}/crictl-{version}-linux-{arch}.tar.gz
    checksums: "{url}.sha256"
    member: crictl
    sha256:
      amd64: 83855e114566a8a8c44c548d515670f51de3a5e1da8b2effb59870e2f10c25a3
      arm64: 68328594ccf780a80ae2b092d9f6ce484eec7cf540c275242e8fd954bfd95332
  modules:
    packages:
      crictl: sigs.k8s.io/cri-tools/cmd/crictl
    tags: *kubernetes-tags
    stamp:
      sigs.k8s.io/cri-tools/pkg/version.Version: "{version}"

pause:  # a whole image. If no release host is reachable, images.py builds one with Debian's catatonit.
  version: "3.10.2"
  install: image
  # Digests of 3.10.2: kubernetes/k8s.io at ccaa83d6b8.
  release:
    image: registry.k8s.io/pause:{version}
    sha256: f548e0e8e3dc1896ca956272154dde3314e8cc4fde0a57577ee9fa1c63f5baf4

# ---- add-ons. Only clusters that use them obtain them: see recipes/nodebake/builder/addons/.

kube-network-policies:
  version: v0.8.0
  install: bin
  # Digests of v0.8.0: kubernetes/k8s.io at ccaa83d6b8.
  release:
    image: registry.k8s.io/networking/kube-network-policies:{version}
    member: bin/{file}
    sha256: 1098ef1f4597f14550654df8a658128d5654e0523dfec3c0660dccf5cc905263
  modules:
    packages:
      netpol: sigs.k8s.io/kube-network-policies/cmd
    tags: *kubernetes-tags
    version_arguments:
      netpol: []

metrics-server:
  version: v0.8.1
  install: image
  # Digests of v0.8.1: kubernetes/k8s.io at ccaa83d6b8.
  release:
    image: registry.k8s.io/metrics-server/metrics-server:{version}
    sha256: b2d2efaf5ac3b366ed0f839d2412a2c4279d4fc2a2a733f12c52133faed36c41
  modules:
    packages:
      metrics-server: sigs.k8s.io/metrics-server/cmd/metrics-server
    tags: *kubernetes-tags
    stamp:
      k8s.io/client-go/pkg/version.gitVersion: "{version}"

local-path-provisioner:
  version: v0.0.37
  install: image
  # Digests of v0.0.37: several public repositories.
  release:
    image: rancher/local-path-provisioner:{version}
    member: usr/bin/{file}
    sha256: e757967a5ec338f6a9b371c5a9688bedaa8c3578ea3dd4db329ea0084be0a86f
  modules:
    packages:
      local-path-provisioner: github.com/rancher/local-path-provisioner
    tags: *kubernetes-tags
    stamp:
      main.VERSION: "{version}"

metallb:
  version: v0.16.2
  install: image
  # Digests of v0.16.2: the manifest in metallb/metallb. No source was found for the images.
  release:
    image: quay.io/metallb/{part}:{version}
    member: "{part}"
  modules:
    packages:
      metallb-controller: go.universe.tf/metallb/controller
      metallb-speaker: go.universe.tf/metallb/speaker
    version_arguments:
      metallb-controller: []
      metallb-speaker: []
  definitions:
    url: https://raw.githubusercontent.com/metallb/metallb/{version}/config/manifests/metallb-native.yaml
    sha256: e5f7c268f114c446dc60aaad71b7cabf861f637743e033e354d7d48592807c6d
    module: go.universe.tf/metallb
    folder: config/crd/bases

traefik:
  version: v3.6.25
  released: v3.7.20  # v3.6 gets no more fixes, and v3.7 needs a Go module that is not published
  install: image
  # Digests of v3.7.20: several public repositories. Those of the definitions are from Kubespray.
  release:
    image: traefik:{version}
    member: usr/local/bin/{file}
    sha256: 8301d6f60957a422f98918aacf2b01482abde3e74ead3719aabdb7c64045fe28
  modules:
    packages:
      traefik: github.com/traefik/traefik/v3/cmd/traefik
    stamp:
      github.com/traefik/traefik/v3/pkg/version.Version: "{number}"
    version_arguments:
      traefik: [version]
  definitions:  # of the version in Traefik's go.mod
    url: https://github.com/kubernetes-sigs/gateway-api/releases/download/v1.4.0/standard-install.yaml
    sha256: 6a4029e661446d64add866a00ecdc40c14219b68777ab614c5cdaac0adb481f1
    module: sigs.k8s.io/gateway-api
    folder: config/crd/standard
    later:
      v3.7:
        url: https://github.com/kubernetes-sigs/gateway-api/releases/download/v1.6.1/standard-install.yaml
        sha256: 24d931f22abd8e40c973264319ead7cfa09d0fb7716b7ab1ee2ff174cb063a73
      v3.8:
        url: https://github.com/kubernetes-sigs/gateway-api/releases/download/v1.7.0/standard-install.yaml

# ---- Only clusters with helmCharts obtain Helm. It runs on the build host and on the control planes.

helm:
  version: v4.3.3
  install: bin
  # Digests of v4.3.3: kubernetes-sigs/kubespray at bd87c7f3f.
  release:
    url: https://get.helm.sh/helm-{version}-linux-{arch}.tar.gz
    checksums: "{url}.sha256sum"
    member: linux-{arch}/{file}
    sha256:
      amd64: 6cdf79e68da335e67f615c89c9ff090ff4733dbfef5ee8fd5f93ffbdd7460656
      arm64: 4df87b2eb63600185b960efb3eb16524e4cc50a0165555943639fae4ca462637
  modules:
    packages:
      helm: helm.sh/helm/v4/cmd/helm
    stamp:
      helm.sh/helm/v4/internal/version.version: "{version}"
    version_arguments:
      helm: [version]
