"""local-path-provisioner and the default StorageClass. A volume is a folder on the node of its first pod."""

import json

from nodebake.builder.addons import parts
from nodebake.builder.addons.parts import READ, Inputs
from nodebake.builder.model.resources import resource, rule
from nodebake.builder.util.compact_json import Object
from nodebake.protocol.kubernetes.volume_sizes import PROVISIONER

NAME = "local-path-provisioner"
HOME = "nodebake-storage"
STORAGE_CLASS = "local-path"
HELPER = "volume-helper"  # the image that creates the folders of volumes, and sets them aside
_CONFIG_MAP = "local-path-config"

# A deleted claim's folder is renamed, and agent/volumes/set_aside.py takes over. The script can be repeated.
_TEARDOWN = """\
set -eu
name=${VOL_DIR##*/}
work=${VOL_DIR%/*}/.nodebake/$name
data=$VOL_DIR
# An interrupted restore has the data in `held`.
[ -e "$data" ] || data=$work/held
if [ -e "$work/ephemeral" ]; then
  rm -rf -- "$data"
elif [ -e "$data" ] && ! rmdir -- "$data" 2>/dev/null; then
  mkdir -p -m 700 -- "${work%/*}" "$work"
  mv -T -- "$data" "$work/deleted-$(date -u +%Y%m%dT%H%M%SZ)-$(echo "$name" | cut -c 5-12)"
  sync -- "$work" "${VOL_DIR%/*}"
fi
rm -rf -- "$work/ephemeral" "$work/swap" "$work/new"
rmdir -- "$work" 2>/dev/null || true
"""


def is_replaced_by(item: Object) -> bool:
    metadata = item["metadata"]
    return item["kind"] == "Deployment" and NAME in metadata["name"] and metadata.get("namespace") != HOME


def ends_retention(item: Object) -> bool:
    """Return whether an operator's object replaces the provisioner, or the script that sets deleted claims aside."""
    metadata = item["metadata"]
    if (item["kind"], metadata.get("namespace"), metadata["name"]) == ("ConfigMap", HOME, _CONFIG_MAP):
        return (item.get("data") or {}).get("teardown") != _TEARDOWN
    return is_replaced_by(item)


def objects(inputs: Inputs) -> list[Object]:
    everywhere = [
        rule("", "nodes persistentvolumeclaims", READ),
        rule("", "persistentvolumes", f"{READ} create delete patch update"),
        rule("", "events", "create patch"),
        rule("storage.k8s.io", "storageclasses", READ),
    ]
    at_home = [rule("", "pods", f"{READ} create delete"), rule("", "configmaps pods/log", READ)]
    main = parts.container(
        NAME,
        inputs,
        {"path": "/health", "port": 8080},
        # Helper pods run on workers. With the provisioner's account, a worker could take over any node.
        args=["start", f"--namespace={HOME}", "--service-account-name=default", "--config=/config/config.json"],
        env=[{"name": "CONFIG_MOUNT_PATH", "value": "/config"}],
        volumeMounts=[{"name": "config", "mountPath": "/config", "readOnly": True}],
    )
    volumes = [{"name": "config", "configMap": {"name": _CONFIG_MAP}}]
    storage_class = resource(
        "storage.k8s.io/v1",
        "StorageClass",
        STORAGE_CLASS,
        provisioner=PROVISIONER,
        allowVolumeExpansion=True,
        volumeBindingMode="WaitForFirstConsumer",
        reclaimPolicy="Delete",
    )
    return [
        parts.namespace(HOME, "privileged"),  # helper pods mount a host path
        *parts.account(NAME, HOME, everywhere, at_home),
        resource("v1", "ConfigMap", _CONFIG_MAP, namespace=HOME, data=_configuration(inputs)),
        *parts.deployment(HOME, main, 1, volumes=volumes, **parts.on_control_planes(inputs.cluster)),
        parts.as_default(storage_class, defaultVolumeType="local"),  # the kubelet ignores fsGroup for the type hostPath
    ]


def _configuration(inputs: Inputs) -> dict[str, str]:
    helper = {
        "automountServiceAccountToken": False,
        "priorityClassName": "system-node-critical",  # it must be able to free a full disk
        "tolerations": [{"operator": "Exists"}],
        "containers": [{"name": "helper-pod", "image": inputs.image[HELPER]}],
    }
    folders = [{"node": "DEFAULT_PATH_FOR_NON_LISTED_NODES", "paths": [f"{inputs.cluster.local_storage}/claims"]}]
    return {
        "config.json": json.dumps({"nodePathMap": folders}),
        "helperPod.yaml": json.dumps(resource("v1", "Pod", "helper", spec=helper)),
        # Pods may have any user. On the node, only root can enter the folder above.
        "setup": 'mkdir -p "$VOL_DIR" && chmod a=rwx "$VOL_DIR"\n',
        "teardown": _TEARDOWN,
    }
