"""acknowledgedWarnings takes only the names of warnings that exist."""

import re
from pathlib import Path

import pytest

from nodebake.builder.commands import main
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning, has_known_kind, similar_name
from tests.support.builder.build_host import FILE, Host
from tests.support.manual import runbook

FORMER = f"{FILE}acknowledgedWarnings: [one-etcd-member]\n"


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("pod-securty:Deployment/shop/web", "Did you mean pod-security:Deployment/shop/web?"),
        ("Huge_Media", "Did you mean huge-media?"),
        ("even-etcd", "Did you mean low-redundancy:even-etcd?"),
        ("one-control-plane", "Did you mean low-redundancy:control-plane?"),
        ("total-pods", "Did you mean cluster-size:total-pods?"),
        ("no-kube-proxy", "Correct or remove the name."),
    ],
)
def test_an_unknown_name_is_an_error_at_its_line(name: str, advice: str, tmp_path: Path) -> None:
    host = Host(tmp_path)
    text = f"{FILE}acknowledgedWarnings:\n  - low-redundancy:etcd\n  - {name}\n"
    with pytest.raises(BakeError) as caught:
        host.create_build(host.file("ha.yaml", text))
    assert f"ha.yaml:{len(text.splitlines())}:5: cannot acknowledge {name}: " in str(caught.value)
    assert advice in str(caught.value) and str(caught.value).count("cannot acknowledge") == 1


def test_no_suggestion_contradicts_the_table_of_former_names() -> None:
    rows = re.findall(r"^\| (`.*) \| (?:`(.*)`|.*) \|$", runbook.section("renamed-warnings"), re.MULTILINE)
    successors = {old: new for names, new in rows for old in re.findall("`(.*?)`", names)}
    assert len(successors) == 31
    for old, new in successors.items():
        assert not has_known_kind(old) and (not new or has_known_kind(new))
        assert similar_name(f"{old}:SUBJECT") in (None, new), old


def test_a_weak_setting_does_not_acknowledge_logged_credentials() -> None:
    stop = BakeWarning(Kind.LOGGED_CREDENTIALS, "", "auditPolicy/secrets")
    assert not stop.matches(["weak-setting", "weak-setting:auditPolicy/secrets"])
    assert stop.matches(["logged-credentials"]) and stop.matches(["logged-credentials:auditPolicy/secrets"])


def test_diff_compares_with_a_file_that_has_a_former_name(tmp_path: Path) -> None:
    host = Host(tmp_path)
    file = host.file("ha.yaml")
    host.build(file)
    assert not main.diff(host.create_build(file), str(host.file("old.yaml", FORMER))).errors
