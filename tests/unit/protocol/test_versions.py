"""Test which changes of versions an update may make."""

from contextlib import nullcontext

import pytest

from nodebake.agent.update.command import preflight
from nodebake.protocol import versions
from nodebake.protocol.errors import UpdateError

OLD = {"kubernetes": "v1.36.8", "etcd": "v3.6.5", "runc": "v1.5.1", "dnsDomain": "cluster.local"}


@pytest.mark.parametrize(
    ("role", "change", "refusal", "drains"),
    [
        ("control-plane", {"kubernetes": "v1.36.2", "etcd": "v3.7.2"}, "", False),
        ("control-plane", {"kubernetes": "v1.37.0"}, "", True),
        ("control-plane", {"kubernetes": "v1.38.0"}, "one update for each minor version", True),
        ("control-plane", {"kubernetes": "v2.36.0"}, "one update for each minor version", True),
        ("control-plane", {"kubernetes": "v1.35.9"}, "cannot update kubernetes from v1.36.8 to v1.35.9", True),
        ("etcd", {"etcd": "v3.8.0", "runc": "v1.5.2"}, "cannot update etcd from v3.6.5 to v3.8.0", False),
        ("worker", {"kubernetes": "v1.39.0"}, "", True),
        ("worker", {"runc": "v1.5.2"}, "", True),
        ("worker", {"dnsDomain": "other"}, "cannot change dnsDomain from cluster.local to other", False),
    ],
)
def test_rules(role: str, change: dict[str, str], refusal: str, drains: bool) -> None:
    with pytest.raises(UpdateError, match=refusal) if refusal else nullcontext():
        versions.check_change(role, OLD, OLD | change)
    assert versions.needs_drain(role, OLD, OLD | change) == drains


@pytest.mark.parametrize(
    ("old", "new", "emulated"),
    [
        ("v1.36.8", "v1.37.1", "1.36"),
        ("v1.35.12", "v1.36.8", ""),
        ("v1.37.1", "v1.36.8", ""),
        ("v1.37.3", "v1.38.0-rc.0", "1.37"),
        ("v1.38.0-rc.0", "v1.38.0", ""),
    ],
)
def test_only_versions_with_policy_files_are_emulated(old: str, new: str, emulated: str) -> None:
    assert versions.version_to_emulate(old, new) == emulated


def test_there_is_a_rollback_generation_while_the_old_version_is_emulated() -> None:
    newer = OLD | {"kubernetes": "v1.37.1"}
    assert not versions.is_irreversible("control-plane", OLD, newer, is_emulating=True)
    assert versions.is_irreversible("control-plane", OLD, newer, is_emulating=False)
    assert versions.is_irreversible("control-plane", OLD, newer | {"etcd": "v3.7.0"}, is_emulating=True)


def test_only_apis_that_the_new_version_lacks_are_named() -> None:
    line = 'apiserver_requested_deprecated_apis{{group="g",removed_release="{}",resource="{}",version="v1beta1"}} 1\n'
    metrics = line.format("1.37", "gone") + line.format("1.38", "later") + line.format("", "never")
    assert preflight.removed_apis(metrics, "v1.37.1") == ["gone.v1beta1.g"]
