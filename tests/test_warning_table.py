"""The table of warnings generates their page, and cluster files keep the effect of the names that 0.4.0 printed."""

import pytest

from nodebake.builder.util.installation import PACKAGE
from nodebake.builder.util.warning_kinds import Group, Kind
from nodebake.builder.util.warnings import BakeWarning

# A name of each kind of 0.4.0, and the names of the same problem today. "-" stands for a deleted warning.
NAMES = """
advisories:runc-v1.5.1
changing-secret:Secret/shop/db
cni-configuration:DaemonSet/net/agent
endorsement-after-rotation:0a1b2c3d
endorsement-outdated:kubernetes  endorsement-unusable:kubernetes
endorsement-unconstrained:kubernetes
endorsement-unusable:kubernetes
even-etcd  low-redundancy:even-etcd
flannel-load  cluster-size:flannel-load
huge-media
ignored-file:/etc/containerd/conf.d/a.conf
image-architecture:example.test/app:1
install-by-passed
invalid-resource:Widget  rejected:Widget
lvm-activation
missing-key:Secret/shop/db/password  missing-object:Secret/shop/db/password
missing-object:Secret/shop/db
missing-port:Service/shop/web/http  missing-object:Service/shop/web/http
missing-program:PersistentVolume/share
multus-token:DaemonSet/kube-system/multus
network-policy-load  cluster-size:network-policy-load
network-policy-memory  cluster-size:network-policy-memory
no-backup-target  no-backup-target:shop/data
no-cluster-dns  -
no-ingress-address  unserved-object:addons.ingress
no-ingress-controller:Ingress/shop/web  unserved-object:Ingress/shop/web
no-kube-proxy  -
no-lock-file
no-machine-users  -
no-pod-network  -
no-release-host
no-server:192.0.2.1  unreachable-server:192.0.2.1
no-service-address:Service/shop/web  unserved-object:Service/shop/web
no-storage-class:StatefulSet/shop/db  unserved-object:StatefulSet/shop/db
no-time-server
not-pinned
old-security-index:missing
older-version:etcd  untested-version:etcd
one-control-plane  low-redundancy:control-plane
one-etcd-member  low-redundancy:etcd
one-load-balancer  low-redundancy:load-balancer
other-cluster-dns
package-setup:zabbix-agent
pod-security:Deployment/shop/web
pods-per-node  cluster-size:pods-per-node
possible-image:example.test/app:1
public-certificate-expired:2026-01-01
public-certificate-expires:2026-01-01
rejected-upgrade:Deployment/shop/web
rejected:shop/web
remote-schema:shop/web  skipped-check:shop/web
repeated-key
revoked-credentials:worker-3
secret-in-git:password
secure-boot-modules:driver
security-fixes
shared-libraries:runc  missing-program:runc
tiny-size:Deployment/shop/web
total-pods  cluster-size:total-pods
unchecked-objects  skipped-check:objects
unchecked-security-fixes  skipped-check:security-fixes
unchecked-settings  skipped-check:settings
unchecked-upgrade:3
undefined-kind:Widget  rejected:Widget
unenforced-policy:NetworkPolicy/shop/deny  unserved-object:NetworkPolicy/shop/deny
unknown-images:Deployment/shop/operator
unmatched-selector:Service/shop/web  missing-object:Service/shop/web
unprotected-claim:shop/data
unreachable-server:192.0.2.1
unstable-disk-name:/dev/sdb
untested-version:containerd
unused-value:shop/web/replica
weak-setting:auditPolicy/secrets  logged-credentials:auditPolicy/secrets
"""
TODAY = {old: new or [old] for old, *new in map(str.split, NAMES.strip().splitlines())}


def named(name):
    kind, _, subject = name.partition(":")
    return BakeWarning.from_json([kind, "", subject])


def test_at_most_45_kinds_let_a_build_pass():
    assert len([kind for kind in Kind if kind.group is not Group.STOP]) <= 45


def test_the_table_has_no_unused_kind():
    code = "".join(path.read_text() for path in PACKAGE.glob("builder/**/*.py") if path.name != "warning_kinds.py")
    assert [kind for kind in Kind if f"Kind.{kind.name}" not in code] == []


def test_all_kinds_of_0_4_are_listed():
    assert len({name.partition(":")[0] for name in TODAY}) == 73


@pytest.mark.parametrize("old", TODAY)
def test_an_old_name_acknowledges_its_problem_and_no_other_stop(old):
    kind, _, subject = old.partition(":")
    warnings = [named(name) for name in TODAY[old] if name != "-"]
    for warning in warnings:
        assert warning.matches([old]) and warning.matches([kind])
        assert not warning.matches([f"{kind}:other"])
    stops = [BakeWarning(other, "", subject) for other in Kind if other.group is Group.STOP]
    assert {stop.kind for stop in stops if stop.matches([old, kind])} <= {warning.kind for warning in warnings}


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("one-control-plane", "low-redundancy:etcd"),
        ("missing-key", "missing-object:Secret/shop/db"),
        ("missing-port", "missing-object:Secret/shop/db/password"),
        ("no-storage-class", "unserved-object:NetworkPolicy/shop/deny"),
        ("remote-schema", "skipped-check:security-fixes"),
    ],
)
def test_a_name_does_not_acknowledge_a_related_problem(old, new):
    assert not named(new).matches([old])
