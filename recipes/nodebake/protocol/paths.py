"""The paths of the files that Nodebake keeps on a machine. Each path has one name, and that name is defined here."""

from __future__ import annotations

from pathlib import Path

# The payload

CURRENT_PAYLOAD = "/opt/nodebake/current"  # link to the current generation's links into its layers
PROGRAMS = Path(CURRENT_PAYLOAD, "bin")
NODEBAKE = "/usr/local/bin/nodebake"
RUNBOOK = "/opt/nodebake/runbook"
FIRST_BOOT = "/opt/nodebake/first-boot"

# Node files

NODE_JSON = "/etc/nodebake/node.json"
NODE_ENV = "/etc/nodebake/node.env"  # belongs to the identity
SETTINGS_ENV = "/etc/nodebake/settings.env"
GENERATION = "/etc/nodebake/generation.json"  # with its ancestors
# Only after a rollback: digest and generation of the later node files from which the machine has its credentials
CREDENTIALS_SOURCE = "/etc/nodebake/credentials-source.json"
FACTS = "/etc/nodebake/facts.json"  # of that generation; only on control planes and etcd machines
INVENTORY = "/etc/nodebake/inventory.json"  # only on control planes
API_SERVERS = "/etc/nodebake/api-servers"  # one line "NAME ADDRESS" for each control plane
SETTINGS = "/etc/nodebake/settings"  # one line "SHA-256 PATH" for each settings file that a role's machines share
NODE_SETTINGS = "/etc/nodebake/node-settings"  # the same for the settings files that are rendered for each machine
SETTINGS_PART = "/etc/nodebake/settings-part.json"  # see protocol/artifacts/parts.py
IDENTITY_PART = "/etc/nodebake/identity-part.json"
REGISTRY_PIECES = "/etc/nodebake/registries"  # the settings in each registry's hosts.toml
# One line "SHA-256 PATH [UNIT ...]" for each file of the machine's own settings, with the units that it restarts
MACHINE_SETTINGS = "/etc/nodebake/machine-settings"
SYSCTLS = "/etc/sysctl.d/99-zz-nodebake.conf"  # the last name wins, and Debian has 99-sysctl.conf
EXTRA_KERNEL_MODULES = "/etc/modules-load.d/nodebake-extra.conf"
TRUSTED_CAS = "/usr/local/share/ca-certificates/nodebake"
NETWORK = "/etc/nodebake/network.json"  # in netplan's format
DISKS = "/etc/nodebake/disks.json"
KEPT_DISKS = "/etc/systemd/system/kubelet.service.d/nodebake-kept-disks.conf"  # disks that have lost their entry
OPERATOR_UNITS = "/etc/nodebake/units"  # one line for each unit of operatingSystem.units
KERNEL_ARGS = "/etc/nodebake/kernel-args"  # only for comparisons: GRUB reads the arguments of a slot
ACCOUNTS = "/etc/nodebake/accounts.json"  # name -> "keys" and "passwordHash"
CONSOLE_PASSWORD = "/etc/nodebake/console-password"  # noqa: S105 - has root's hash, or is empty
INSTALLED_FILES = "/etc/nodebake/files"  # lists all files that the artifact has put on the machine's disk

# Kubernetes

KUBERNETES_PKI = "/etc/kubernetes/pki"
API_SNI = "/etc/kubernetes/pki/kube-apiserver-sni"  # the operator's certificate: .crt, .key and -issuer-N.crt
ENDORSEMENT = "/etc/nodebake/endorsement"  # followed by -CA.pem; only for status and alerts
KUBERNETES_CA = "/etc/kubernetes/pki/kubernetes-ca.crt"  # only on machines that run an API server or connect to one
KUBERNETES_CA_KEY = "/etc/kubernetes/pki/kubernetes-ca.key"  # only on control planes
BOOTSTRAP_KUBECONFIG = "/etc/kubernetes/bootstrap-kubelet.conf"
FLANNELD_KUBECONFIG = "/etc/kubernetes/flanneld.conf"
KUBE_PROXY_KUBECONFIG = "/etc/kubernetes/kube-proxy.conf"  # uses the kubelet's certificate
POLICY_CREDENTIALS = "/run/secrets/kubernetes.io/serviceaccount"  # kube-network-policies reads its token there
KUBELET_CERTIFICATE = "/var/lib/kubelet/pki/kubelet-client-current.pem"
KUBELET_SERVING_CERTIFICATE = "/var/lib/kubelet/pki/kubelet-server-current.pem"
KUBELET_DATA = "/var/lib/kubelet"
KUBELET_PKI = "/var/lib/kubelet/pki"
CONTAINERD_DATA = "/var/lib/containerd"
IMPORTED_IMAGES = f"{CONTAINERD_DATA}/nodebake-images"  # name -> digest of the images that the agent has pinned
FLANNEL_SUBNET = "/run/flannel/subnet.env"  # flanneld writes this machine's part of the pod network there
CNI_CONFIGURATION = "/etc/cni/net.d/10-nodebake.conflist"  # has the subnet from FLANNEL_SUBNET
ENCRYPTION_CONFIGURATION = "/etc/kubernetes/encryption.yaml"  # only on control planes
JOINED_CLUSTER = "/var/lib/nodebake/cluster"  # on workers: UID of kube-system in the cluster that they have joined

# Volumes

DECLARED_VOLUMES = "/etc/systemd/system/kubelet.service.d/nodebake-volumes.conf"  # lists those in the cluster file
VOLUME_RUNTIME = "/run/nodebake-volumes"  # see agent/volumes/directory.py
KNOWN_VOLUMES = "/var/lib/nodebake/volumes"  # an empty file for each volume that this installation has taken over
GATEWAYS = "/run/nodebake-gateways"  # see agent/volumes/tunnel.py
RESTIC_CACHES = "/var/cache/nodebake-restic"
VOLUMES_WATCHED = f"{VOLUME_RUNTIME}/watched-since"  # the monotonic time of the agent's first start in this boot
LOST_VOLUMES = f"{VOLUME_RUNTIME}/problems"  # one line for each volume that a pod needs, and whose data is gone

# etcd

ETCD_DATA = "/var/lib/etcd"
ETCD_MEMBER_DATA = f"{ETCD_DATA}/member"
ETCD_MOUNT_UNIT = "/etc/systemd/system/var-lib-etcd.mount"  # exists if etcd has its own file system
ETCD_ROSTER = "/etc/etcd/roster.json"
ETCD_PKI = "/etc/etcd/pki"
ETCD_KUBELET_CA = f"{ETCD_PKI}/kubelet-serving-ca.crt"
ETCD_BACKUP_KEY = f"{ETCD_PKI}/backup.key"
RETIRED_BACKUP_KEYS = f"{ETCD_PKI}/backup-retired.key"  # one per line, the newest first; absent before a replacement
ETCD_BACKUPS = "/var/lib/nodebake-backups"
BACKUP_INTERVAL = "/etc/nodebake/backup-interval"  # see protocol/backups/intervals.py
OBJECTS_KEY = "/etc/nodebake/saved-objects.key"  # one line for each key so far, the newest first; on control planes
BACKUP_TARGET = "/etc/nodebake/rclone.conf"
TYPED_BACKUP_TARGET = "/run/nodebake-target.conf"  # overrides BACKUP_TARGET during `nodebake restore site`
SITE_RESTORE = "/var/lib/nodebake/site-restore.json"  # exists from its confirmation until its last step
UPLOAD_RESULT = "/var/lib/nodebake-upload/result.json"
ETCD_JOINED_CLUSTER = "/var/lib/nodebake-heal/cluster"  # ID of the etcd cluster that the machine has joined last
ETCD_PROBLEM = "/run/nodebake-heal/problem"  # why the member makes the machine unhealthy; empty if it does not
ETCD_DISK_LATENCY = "/var/lib/nodebake/etcd-disk"

# Installation

GENERATIONS = "/var/lib/nodebake-generations"  # see agent/install/store/generation_store.py
# One mount point for each layer, named after its ID. In memory, so that a refused machine writes nothing to its disk.
LAYER_MOUNTS = "/run/nodebake_layers"  # a hyphen would need an escape in the names of mount units
BLOBS = "/var/lib/nodebake-blobs"  # layers and blobs of images, each named after its SHA-256. Only root writes there
PROGRAM_DIGESTS = "/etc/nodebake/programs.json"  # path -> digest, for programs that can outlive their payload
FIRST_BOOT_JOURNAL = "/var/lib/nodebake/journal"
# Counts how often the installer has passed on to an installed system.
START_ATTEMPTS = "/sys/firmware/efi/efivars/NodebakePassedOn-5d0c7b0e-6a54-4b8e-9d3f-2f6c1e8a47b1"
# Lists the boot disks that are up to date: see builder/artifacts/operating_system/boot_mirror.py.
MIRROR_RECORD = "/sys/firmware/efi/efivars/NodebakeMirror-5d0c7b0e-6a54-4b8e-9d3f-2f6c1e8a47b1"
INSTALLER_SEED = "/var/lib/nodebake/seed"  # has the node tarball from the installer, until first boot has finished
RECOVERY_KEY = "/var/lib/nodebake/recovery/key"  # on an encrypted boot disk, for data disks; key.age is beside it
INSTALLED = "/var/lib/nodebake/installed"  # exists after a complete installation, and has the digest of the node files
HIGHEST_GENERATION = "/var/lib/nodebake/highest-generation.json"  # no rollback lowers it
GENERATION_RECORD = "/var/lib/nodebake/cluster-record.json"  # see protocol/updates/generation_record.py
GENERATION_RECORD_LOCK = "/var/lib/nodebake/cluster-record.lock"
FINISHED_GENERATION = "/var/lib/nodebake/finished-generation.json"  # with the facts to which a plan compares a bundle
CHANGED_BY_HAND = "/var/lib/nodebake/changed-by-hand"  # the target's sequence at the last `apply` or `rollback`
ROLLBACK_ARTIFACT = "/var/lib/nodebake/way-back"  # link to the generation that ran under the previous target
PENDING_ARTIFACT = "/var/lib/nodebake/pending"  # link to a generation, until its activation is complete
HEALTHY_ARTIFACT = "/var/lib/nodebake/healthy"  # link to the last generation that has become healthy
HELD_ARTIFACT = "/var/lib/nodebake/held"  # link to the generation that returns if the running update fails
PREPARED_ARTIFACT = "/var/lib/nodebake/prepared"  # the manifest and the node files of an offered update
ETCD_DATA_OWNER = "/var/lib/nodebake/etcd-of"  # the cluster and the machine that the data of etcd belongs to
FIRST_BOOT_RUNTIME = "/run/nodebake"  # in memory: locks, and artifacts that are not accepted yet
FIRST_BOOT_LOCK = f"{FIRST_BOOT_RUNTIME}/lock"
MEMORY_BLOBS = f"{FIRST_BOOT_RUNTIME}/blobs"  # verified blobs that may not be written to the disk yet
STAGED_ARTIFACT = f"{FIRST_BOOT_RUNTIME}/stage"
# Exists from first boot until the machine has caught up. Names the operating system that the machine has tried, if any.
NEW_MACHINE = "/var/lib/nodebake/new-machine"
FIRST_BOOT_COPY = "/var/lib/nodebake/first-boot"  # the copy of FIRST_BOOT that nodebake-first-boot.service runs
# Exists while services of an earlier artifact may be running, and lists those to restart or reload. Empty means all.
RESTART_MARKER = "/var/lib/nodebake/restart"
ORIGINAL_FILES = "/var/lib/nodebake/original-files"  # the operating system's files that the operator's have replaced
ORIGINAL_SYSCTLS = "/var/lib/nodebake/original-sysctls.json"  # name -> value before the cluster file has set it
APPLIED_NETWORK = "/var/lib/nodebake/network.json"  # NETWORK as it is in effect, with a chosen site address
SITE_SERVICES = "/etc/nodebake/site-services"  # lines of "KEY VALUE", with keys of the cluster file
SITE_PROXY_CONFIG = "/etc/kubernetes/kube-proxy-site.yaml"  # for machines with a site address
MANAGED_UNITS = "/var/lib/nodebake/units"  # those of OPERATOR_UNITS that the agent has enabled
MANAGED_ACCOUNTS = "/var/lib/nodebake/accounts.json"  # the image's sshd waits for this file
MANAGED_ROOT_PASSWORD = "/var/lib/nodebake/root-password-set"  # noqa: S105 - exists while root has CONSOLE_PASSWORD
REMOVED_LOGINS = "/var/lib/nodebake/removed-logins.json"  # ID of the installed generation -> facts.login_ids()
CONSOLE_TEXT = "/run/issue.d/nodebake.issue"  # agetty prints it above the login prompt
TYPED_ID = (
    "/run/nodebake-typed-id"  # exists while `nodebake apply` installs an adoption that the operator has confirmed
)
CLOCK_LOST = "/run/nodebake-clock/lost"  # the btime line of /proc/stat, if the clock has lost its time at this boot
APPLY_LOCK = "/run/nodebake-apply.lock"
SYSTEM_USERS = "/etc/sysusers.d/nodebake.conf"
KERNEL_MODULES = "/etc/modules-load.d/nodebake.conf"
ADDON_LIST = "/etc/nodebake/addons"  # one line "KEY NAMESPACE" for each add-on, with its key in the cluster file

# The controller and the content service

CONTENT_CA = "/etc/nodebake/content-ca.crt"  # has signed the certificate of the content service
CONTENT_CERTIFICATE = "/etc/kubernetes/pki/content.crt"
CONTENT_KEY = "/etc/kubernetes/pki/content.key"
LOG_QUEUE = "/var/lib/nodebake-logs"  # also has rsyslog's positions in the logs
CONTENT_STORE = "/var/lib/nodebake-content"
CONTENT_USERS = "/etc/nodebake/content-users.json"  # the machines whose certificates give access
MACHINE_CERTIFICATE = "/etc/nodebake/machine.pem"  # with its key; workers have one only with thin media
MACHINE_CA = "/etc/nodebake/machine-ca.pem"  # has signed each MACHINE_CERTIFICATE; only on control planes
CONTROLLER_STATUS = "/run/nodebake-controller/status.json"  # whether the cluster's objects are applied
CHARTS_STATUS = "/run/nodebake-controller/charts.json"  # versions of the Helm releases, and warnings about them
CHARTS = "/etc/nodebake/charts"  # the archives and values of helmCharts; only on control planes

# Metrics, only with monitoring.namespace

METRICS_CERTIFICATE = "/etc/nodebake/metrics.crt"  # only on machines without a kubelet
METRICS_KEY = "/etc/nodebake/metrics.key"
METRICS_API_CA = "/etc/nodebake/api-ca.crt"  # only on etcd machines, which otherwise never connect to an API server
METRICS_KEY_PAIR = "/run/nodebake-metrics/serving.pem"  # a copy of the certificate and its key for the server's user
METRICS_SNAPSHOT = "/run/nodebake-metrics/agent.prom"

# Updates

SIGNING_PUBLIC_KEY = "/etc/nodebake/signing.pub"  # verifies artifacts and update bundles
UPDATE_KEY = "/etc/nodebake/update.key"  # decrypts this machine's node files in an update bundle; workers have none
WORKERS_KEY = "/etc/nodebake/workers.key"  # like UPDATE_KEY, for all workers; only on control planes
KEY_STATE = "/etc/nodebake/keys.json"  # progress of key rotations; not on workers
VERSIONS = "/etc/nodebake/versions.json"  # name of a component or of a fixed setting -> value
FRONT_PROXY_CA = "/etc/kubernetes/pki/front-proxy-ca.crt"
EMULATION = "/var/lib/nodebake/emulation.env"  # exists while a control plane emulates the previous Kubernetes version
UPDATE_FOLDER = "/var/lib/nodebake/update"
UPDATE_PINNED_IMAGES = f"{UPDATE_FOLDER}/pinned"  # images that were pinned for an artifact that is not installed yet
KEPT_DOWNLOADS = f"{UPDATE_FOLDER}/downloads"  # digests of the last update that was prepared but not activated
ACTIVATION_STATE = f"{UPDATE_FOLDER}/activation.json"
ACTIVATION_UNIT = "/etc/systemd/system/nodebake-activate.service"  # in no payload, whose installation would restart it
ROLLOUT_SEQUENCE = "/var/lib/nodebake/rollout-sequence"  # the highest Rollout.sequence that was ever received
EFI_VARIABLES = "/sys/firmware/efi/efivars"
LOADER_WARNING = "/var/lib/nodebake/loader-warning"  # why the last new system could not install its boot loaders
ESP_MOUNT = "/run/nodebake-esp"
TRIAL_ENDED = "/run/nodebake-trial-ended"  # in memory: the kernel's command line still names the trial
REBOOT_PENDING = "/run/nodebake-reboot"  # in memory: exists from the request for a restart until that restart
UPDATE_RUNTIME = "/run/nodebake-update"
PREPARED_WORKERS_KEY = f"{UPDATE_RUNTIME}/workers.key"  # WORKERS_KEY of an update that replaces that key
BEHIND = f"{UPDATE_RUNTIME}/behind"  # why this machine is out of service, and the remedy
POSITION = f"{UPDATE_RUNTIME}/position.json"  # a Position and its reason
TOKEN_REJECTED = f"{UPDATE_RUNTIME}/token-rejected"  # exists while the API servers reject a worker's bootstrap token
OTHER_CLUSTER_PROBLEM = f"{UPDATE_RUNTIME}/other-cluster"  # exists while a worker refuses the cluster that answers
LAST_ROLLOUT = f"{UPDATE_RUNTIME}/rollout.json"  # the last rollout state that this machine has received
