"""The build refuses a backup command that the cluster would ignore."""

import pytest

from nodebake.builder.checks.objects import backup_commands
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.model.resources import resource
from nodebake.protocol.backups.claims import COMMAND, PATH

USABLE = {COMMAND: "dump", PATH: "/data/db"}


def errors(of_pod, of_workload=None):
    container = {"name": "main", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}
    template = {"metadata": {"annotations": of_pod}, "spec": {"containers": [container]}}
    spec = {"template": template, "volumeClaimTemplates": [{"metadata": {"name": "data"}}]}
    workload = resource("apps/v1", "StatefulSet", "db", namespace="shop", spec=spec)
    workload["metadata"]["annotations"] = of_workload
    return list(map(str, backup_commands.errors([Manifest(workload, "db.yaml:3")])))


def test_a_usable_command_passes():
    assert errors(None) == errors(USABLE) == errors(USABLE, USABLE) == errors({COMMAND: "", PATH: ""}) == []


@pytest.mark.parametrize(
    ("of_pod", "of_workload", "reason"),
    [
        ({COMMAND: "dump"}, None, "backup-path is missing"),
        ({PATH: "/data"}, None, "but not nodebake.local/backup-command"),
        ({**USABLE, PATH: "/var/lib/db"}, None, "no container mounts a claim"),
        ({**USABLE, COMMAND: "sh -c 'dump"}, None, "unclosed quote"),
        (None, USABLE, "to spec.template.metadata"),
    ],
)
def test_an_unusable_command_is_refused_with_its_place(of_pod, of_workload, reason):
    [error] = errors(of_pod, of_workload)
    assert error.startswith("db.yaml:3: cannot use the backup command of StatefulSet.apps shop/db: ")
    assert reason in error
