"""The table of all warnings. recipes/docs/warnings.md is generated from it, so links start at that page.

Cluster files contain the names, and an unknown name is an error. So a renamed or deleted kind needs an upgrade step.
"""

from enum import Enum, StrEnum


class Group(Enum):
    """The sections of the reference page."""

    STOP = "Warnings that stop the build"  # only for a loss, a leak or a certain failure, and never for a guess
    FILE = "Warnings about the cluster file"
    OBJECTS = "Warnings about objects and charts"
    BUILD = "Warnings about the build"


class Kind(StrEnum):
    """A kind of warning.

    Attributes:
        group: Group.STOP stops the build until the operator acknowledges the warning.
        subject: Describes the part of the name after the colon. Empty if the kind has no subject.
        meaning: Markdown for the reference page.
    """

    group: Group
    subject: str
    meaning: str

    def __new__(cls, name: str, group: Group, subject: str, meaning: str) -> Kind:
        kind = str.__new__(cls, name)
        kind._value_ = name
        kind.group = group
        kind.subject = subject
        kind.meaning = meaning
        return kind

    NO_BACKUP_TARGET = (
        "no-backup-target",
        Group.STOP,
        "claim, or a controller that may create claims",
        "the cluster has no [backup target](back-up.md#set-up-a-backup-target), so a lost disk loses the claim's data",
    )
    UNMOUNTED_BACKUP_TARGET = (
        "unmounted-backup-target",
        Group.STOP,
        "",
        "nothing in the cluster file [mounts the backup target](back-up.md#a-mounted-path) on a control plane",
    )
    UNPROTECTED_CLAIM = (
        "unprotected-claim",
        Group.STOP,
        "claim, or a controller that may create claims",
        "the claim gets no local file system that the build knows of, and no pod has a [backup "
        "command](back-up.md#back-up-volumes)",
    )
    ABANDONED_CLAIM = (
        "abandoned-claim",
        Group.STOP,
        "claim",
        "an application would [continue without the claim's data](helm-releases.md#abandoned-claims)",
    )
    LOST_SECRET = (
        "lost-secret",
        Group.STOP,
        "Secret",
        "a workload or a custom resource needs a Secret that has left `extraObjects`",
    )
    REPLACED_STORAGE = (
        "replaced-storage",
        Group.STOP,
        "object",
        "`extraObjects` replaces a part of [`addons.localStorage`](kubernetes.md#volumes), so a deleted claim's data "
        "is no longer kept",
    )
    CHANGING_SECRET = (
        "changing-secret",
        Group.STOP,
        "object",
        "each upgrade [generates another password](helm-releases.md#generated-secrets), and stored data may need the "
        "old one",
    )
    REJECTED_UPGRADE = (
        "rejected-upgrade",
        Group.STOP,
        "object",
        "the API server [rejects the object's change](helm-releases.md#rejected-upgrades)",
    )
    STORE_NOT_IN_GIT = (
        "store-not-in-git",
        Group.STOP,
        "",
        "git ignores the encrypted [secret store](git-and-ci.md#the-secret-store), so `git clean` or a lost disk loses "
        "the cluster's keys",
    )
    SECRET_NOT_STORED = (
        "secret-not-stored",
        Group.STOP,
        "file name",
        "git ignores a file with a secret in a chart's directory, so a Git clone would build the chart without it",
    )
    MULTUS_TOKEN = (
        "multus-token",
        Group.STOP,
        "object",
        "[Multus](networks.md#multus) would stop working after an hour",
    )
    SECRET_IN_GIT = (
        "secret-in-git",
        Group.STOP,
        "file name",
        "git does not ignore a password file, a private key or a [machine's secret file](machines.md#files) that the "
        "cluster file or `key=` names",
    )
    SECRET_MANIFEST_IN_GIT = (
        "secret-manifest-in-git",
        Group.STOP,
        "file name",
        "git does not ignore a manifest, a values file or a chart's file that [contains a "
        "secret](helm-releases.md#secret-values)",
    )
    CLUSTER_KEYS_IN_GIT = (
        "cluster-keys-in-git",
        Group.STOP,
        "file name",
        "git tracks an unencrypted file of the [secret store](git-and-ci.md#the-secret-store), an age key that "
        "opens the store, or an administrator's kubeconfig",
    )
    FAULTY_LINE = (
        "faulty-line",
        Group.STOP,
        "path",
        "systemd or udev would skip a line of [your file](machines.md#file-checks), or a script has a syntax error",
    )
    LOGGED_CREDENTIALS = (
        "logged-credentials",
        Group.STOP,
        "`auditPolicy/` and resource",
        "a rule of the [audit policy](kubernetes.md#audit-policy) logs everybody's Secrets or tokens",
    )

    LOW_REDUNDANCY = (
        "low-redundancy",
        Group.FILE,
        "`etcd`, `even-etcd`, `control-plane` or `load-balancer`",
        "one machine is a single point of failure, or etcd has an even number of members",
    )
    NO_TIME_SERVER = ("no-time-server", Group.FILE, "", "`machineNetwork.ntp` is empty")
    UNREACHABLE_SERVER = (
        "unreachable-server",
        Group.FILE,
        "host",
        "a machine has no gateway or DNS server with which to reach the host, or the address belongs to a cluster "
        "machine",
    )
    OTHER_CLUSTER_DNS = ("other-cluster-dns", Group.FILE, "", "`clusterDNS` names a server that you have to install")
    CLUSTER_SIZE = (
        "cluster-size",
        Group.FILE,
        "`pods-per-node`, `total-pods`, `flannel-load`, `network-policy-load` or `network-policy-memory`",
        "there is room for more pods than Kubernetes is tested with, or an add-on needs much memory or API traffic "
        "at [this size](sizing.md)",
    )
    WEAK_SETTING = (
        "weak-setting",
        Group.FILE,
        "component and setting",
        "[the value](kubernetes.md#warnings) weakens security or availability",
    )
    UNSTABLE_DISK_NAME = (
        "unstable-disk-name",
        Group.FILE,
        "device",
        "the name can refer to another disk after a reboot",
    )
    IGNORED_FILE = (
        "ignored-file",
        Group.FILE,
        "path",
        "a program skips the file because of its name, or containerd does not know a key in it",
    )
    ADVISORIES = (
        "advisories",
        Group.FILE,
        "component and fixed version",
        "the version has [known security advisories](update-the-cluster.md#known-advisories)",
    )
    UNTESTED_VERSION = (
        "untested-version",
        Group.FILE,
        "component",
        "`versions` has an earlier release or a later minor version than Nodebake's default",
    )
    INSTALL_BY_PASSED = (
        "install-by-passed",
        Group.FILE,
        "",
        "the media can no longer install load balancers or a new cluster, and workers need `nodebake admit`",
    )
    PUBLIC_CERTIFICATE_EXPIRES = (
        "public-certificate-expires",
        Group.FILE,
        "date",
        "[your certificate for the API](certificates.md#custom-api-certificate), an endorsement or one of their CAs "
        "expires within 90 days",
    )
    PUBLIC_CERTIFICATE_EXPIRED = ("public-certificate-expired", Group.FILE, "date", "such a certificate has expired")
    ENDORSEMENT_UNUSABLE = (
        "endorsement-unusable",
        Group.FILE,
        "CA",
        "[the endorsement](certificates.md#endorsements) is for a CA that was replaced, or a serving certificate "
        "does not verify against your root",
    )
    ENDORSEMENT_UNCONSTRAINED = (
        "endorsement-unconstrained",
        Group.FILE,
        "CA",
        "the endorsement does not limit DNS names and addresses, or allows more than server authentication",
    )
    ENDORSEMENT_AFTER_ROTATION = (
        "endorsement-after-rotation",
        Group.FILE,
        "key",
        "pods that use OpenSSL must have restarted since the last rotation of the CAs",
    )

    REPEATED_KEY = ("repeated-key", Group.OBJECTS, "", "a manifest has the same key twice")
    SKIPPED_OBJECT = (
        "skipped-object",
        Group.OBJECTS,
        "file name or object",
        "[the output of `kubectl get`](cluster-file.md#objects-from-another-cluster) has objects that the cluster "
        "creates itself, or a later copy replaces an object",
    )
    REJECTED = (
        "rejected",
        Group.OBJECTS,
        "kind of object, object or release",
        "the object works only if a controller [defines its kind](ship-an-application.md#kinds) or a webhook "
        "completes it, or `accept=` has overridden "
        "[the API server or Helm](ship-an-application.md#objects-and-charts)",
    )
    POD_SECURITY = (
        "pod-security",
        Group.OBJECTS,
        "object",
        "[Pod Security](kubernetes.md#pod-security) rejects the pods, unless a webhook corrects them",
    )
    UNCHECKED_UPGRADE = (
        "unchecked-upgrade",
        Group.OBJECTS,
        "generation or release",
        "the build [could not try the upgrade](helm-releases.md#rejected-upgrades)",
    )
    UNUSED_VALUE = (
        "unused-value",
        Group.OBJECTS,
        "release and key",
        "[the chart ignores the key](helm-releases.md#values-without-effect)",
    )
    MISSING_OBJECT = (
        "missing-object",
        Group.OBJECTS,
        "object, and key or port",
        "[a name](ship-an-application.md#names) refers to an object, a key or a port that is not in the build, or a "
        "Service selects no pod",
    )
    TINY_SIZE = (
        "tiny-size",
        Group.OBJECTS,
        "object",
        "memory or storage has a mistaken unit, such as `512m` or `512` for `512Mi`",
    )
    CNI_CONFIGURATION = ("cni-configuration", Group.OBJECTS, "object", "the workload may conflict with flannel")
    UNSERVED_OBJECT = (
        "unserved-object",
        Group.OBJECTS,
        "object, or `addons.ingress`",
        "no [add-on](kubernetes.md#add-ons) or controller serves the NetworkPolicy, Ingress, Service or claim",
    )
    UNKNOWN_IMAGES = (
        "unknown-images",
        Group.OBJECTS,
        "object and version",
        "no rehearsal has proven that the build has [the images that a controller "
        "starts](ship-an-application.md#undetectable-images)",
    )
    IMAGE_ARCHITECTURE = (
        "image-architecture",
        Group.OBJECTS,
        "image",
        "the nodes of one architecture cannot run [the image](cluster-file.md#workload-images)",
    )
    OMITTED_IMAGES = (
        "omitted-images",
        Group.OBJECTS,
        "archive or directory",
        "some of its content is [not a usable image](cluster-file.md#workload-images), and is left out",
    )
    POSSIBLE_IMAGE = (
        "possible-image",
        Group.OBJECTS,
        "image",
        "the artifacts lack [a guessed image](ship-an-application.md#images)",
    )
    MISSING_PROGRAM = (
        "missing-program",
        Group.OBJECTS,
        "object or binary",
        "your own Linux must provide `mount.nfs`, `iscsiadm`, or a library other than glibc",
    )

    NO_LOCK_FILE = ("no-lock-file", Group.BUILD, "", "the lock file of an existing cluster is missing")
    SKIPPED_RELEASE = (
        "skipped-release",
        Group.BUILD,
        "",
        "the site has [skipped a release of Nodebake](upgrade-nodebake.md), so its cluster refuses the update",
    )
    OLD_SECURITY_INDEX = (
        "old-security-index",
        Group.BUILD,
        "date, or `missing`",
        "Debian's packages were chosen [without a current security index](git-and-ci.md#debian-package-versions)",
    )
    SECURITY_FIXES = (
        "security-fixes",
        Group.BUILD,
        "",
        "`doit update` or `doit export` has kept versions for which Debian has [security "
        "fixes](update-the-cluster.md#update-the-operating-system)",
    )
    SKIPPED_CHECK = (
        "skipped-check",
        Group.BUILD,
        "`settings`, `objects`, `security-fixes`, `git` or a release",
        "the build host cannot run the binaries for a check, finds no current security index, cannot use a "
        "chart's schema, or git refuses another user's repository",
    )
    REVOKED_CREDENTIALS = (
        "revoked-credentials",
        Group.BUILD,
        "the first removed name",
        "the last change has removed a machine or an administrator, [perhaps by "
        "mistake](git-and-ci.md#a-machine-was-removed-by-mistake)",
    )
    HUGE_MEDIA = (
        "huge-media",
        Group.BUILD,
        "",
        "the full media of two or more machines need over 20 GB. [Thin media](other-media.md#thin-media) share one "
        "copy of each payload",
    )
    NO_RELEASE_HOST = (
        "no-release-host",
        Group.BUILD,
        "",
        "components are compiled because upstream's releases are unreachable",
    )
    NOT_PINNED = ("not-pinned", Group.BUILD, "", "Nodebake has no digests for binaries from this version of Go")
    PACKAGE_SETUP = (
        "package-setup",
        Group.BUILD,
        "package",
        "the image [skips steps](machines.md#skipped-setup) of the package's installation",
    )
    LVM_ACTIVATION = (
        "lvm-activation",
        Group.BUILD,
        "",
        "machines activate only the [volume groups that you list](machines.md#lvm)",
    )
    SECURE_BOOT_MODULES = (
        "secure-boot-modules",
        Group.BUILD,
        "package",
        "with Secure Boot, the kernel rejects the package's modules",
    )
