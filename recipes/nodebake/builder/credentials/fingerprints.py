"""Name the credentials of a cluster in a form that is not secret."""

import hmac

from nodebake.builder.credentials.profiles import WORKERS, admin_owner, owner_word
from nodebake.builder.credentials.store import Secrets
from nodebake.builder.model.cluster import Cluster
from nodebake.protocol.updates.facts import Facts, Topic
from nodebake.protocol.updates.rotation import BACKUP, CA, ENCRYPTION, SERVICE_ACCOUNT, WORKER_FILES


def of(cluster: Cluster, secrets: Secrets) -> Facts:
    """Return the topics CREDENTIALS and KEYS. Each name is an argument of `doit rekey`, which changes its value."""
    admins = {owner_word(admin_owner(name)): secrets.admin_user(name).rpartition(":")[2] for name in cluster.admins}
    tokens = {node.name: secrets.tokens[node.name].id for node in cluster.kubelets}
    keys = {
        CA: secrets.authorities["kubernetes"].key_pem,
        SERVICE_ACCOUNT: secrets.service_account.private_pem,
        ENCRYPTION: secrets.encryption_keys[max(secrets.encryption_keys)],
        BACKUP: secrets.backup_key,
        WORKER_FILES: secrets.update_keys[WORKERS],
    }
    servers = {node.name for node in (*cluster.control_planes, *cluster.etcd_members)}
    for (owner, _), key in secrets.leaf_keys.items():
        if owner in servers:
            keys.setdefault(owner, key)  # a machine's keys are replaced together, so the first key stands for all
    digests = {name: hmac.digest(secrets.serial_seed, key, "sha256").hex()[:12] for name, key in keys.items()}
    return {Topic.CREDENTIALS: admins | tokens, Topic.KEYS: digests}
