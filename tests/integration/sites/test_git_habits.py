"""No everyday git command forks a site's history unnoticed, and the remedies work as they are printed."""

import os
import re
import subprocess
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pyrage
import pytest

from nodebake.builder.commands import main
from nodebake.builder.commands.result import Result
from nodebake.builder.credentials import encryption, store
from nodebake.builder.site import history, receipts
from nodebake.builder.site.context import Build
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.updates import ancestry
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.facts import Topic
from tests.support.builder.build_host import FILE, NOW, Host, lock_openssl
from tests.support.manual import runbook
from tests.support.updates.receipts import send

pytestmark = pytest.mark.slow
FIRST = FILE + "  - {name: worker-1, role: worker, address: 192.168.10.21}\n"
TRIAL = FIRST + "  - {name: worker-2, role: worker, address: 192.168.10.22}\n"
COMMIT = "git add --all; git commit --allow-empty --message=build"
REVERT = f"{COMMIT}; git revert --no-edit HEAD"
CLONE = "mv ../site ../old; cd ..; git clone old site; [ -e site/ha.yaml.secrets ] || mv old/ha.yaml.secrets site"
HABITS = {
    "stash": "git stash",
    "restore": "git restore .",
    "checkout of the history": "git checkout ha.yaml ha.history",
    "reset": f"{COMMIT}; git reset --hard HEAD~",
    "revert": REVERT,
    "switch": f"git switch --create trial; {COMMIT}; git switch -",
    "stash without build/": "git stash; rm -r build",
    "revert in a fresh clone": f"{REVERT}; {CLONE}",
}


@dataclass
class Site:
    """A git repository whose builds record their generation, but write no artifacts."""

    host: Host
    key: encryption.Key

    def shell(self, script: str) -> None:
        environment = {"PATH": os.environ["PATH"], "EMAIL": "test@example.invalid"}
        environment |= {"GIT_AUTHOR_NAME": "Test", "GIT_COMMITTER_NAME": "Test"}
        subprocess.run(["sh", "-ec", script], cwd=self.host.root, env=environment, check=True)

    def open(self) -> Build:
        return self.host.create_build(self.host.root / "ha.yaml", key=self.key)

    def build(self, text: str = "", accept: str = "") -> Head:
        file = self.host.file("ha.yaml", text) if text else self.host.root / "ha.yaml"
        build = self.host.record(file, key=self.key, accept=accept)
        recorded = history.recorded(build)
        store.change_last_build(build.store_dir, self.key, recorded.newest.digest, lambda _: b"%a" % [recorded.newest])
        return Head(recorded.lineage, recorded.facts)

    def remedies(self, text: str = "") -> list[str]:
        """Return the lines of the remedy for a build that must fail."""
        with pytest.raises(BakeError) as caught:
            self.build(text)
        return str(caught.value.remedy).splitlines()

    def follow(self, remedy: str) -> Head:
        """Run the commands in a remedy, and build with its argument."""
        for command in re.findall("run `(.*?)`", remedy):
            if command.startswith("doit rekey "):
                main.rekey(self.open(), command.split()[2:])
            else:
                self.shell(command)
        return self.build(accept="".join(re.findall(r"accept=([\w,]+)", remedy)))


@pytest.fixture(params=["plain", "both", "committed"])
def site(tmp_path: Path, request: pytest.FixtureRequest) -> Site:
    identity = tmp_path / "identity"
    identity.touch(0o600)
    identity.write_text(f"{pyrage.x25519.Identity.generate()}\n")
    site = Site(Host(tmp_path / "site"), encryption.Key(identity))
    site.host.root.mkdir()
    lock_openssl(site.host.file("ha.yaml", FIRST), "3.5.9-1")
    if request.param != "committed":
        build = site.open()
        encrypt_for = (lambda _: site.key.recipients()[0]) if request.param == "both" else None
        store.open(build.store_dir, build.cluster, now=build.now)
        store.open(build.store_dir, build.cluster, now=build.now, encrypt_for=encrypt_for)
    site.build()
    site.shell(f"git init; echo build >.gitignore; {COMMIT}")
    return site


@pytest.mark.parametrize("habit", HABITS)
def test_a_shipped_build_is_continued(site: Site, habit: str) -> None:
    installed = site.build(TRIAL)
    site.shell(HABITS[habit])
    offered = site.follow(site.remedies()[0])
    assert ancestry.bundle_refusal(offered, installed) is None
    assert "worker-2" not in offered.facts[Topic.MACHINES]
    site.shell(COMMIT)
    assert site.follow(runbook.steps("undo-a-build")[0].commands) == offered


@pytest.mark.parametrize("habit", HABITS)
def test_a_trial_is_discarded(site: Site, habit: str) -> None:
    installed = site.build()
    trial = site.build(TRIAL)
    site.shell(HABITS[habit])
    offered = site.follow(site.remedies()[1])
    assert ancestry.bundle_refusal(offered, installed) is None and not offered.includes(trial.lineage)
    assert site.build() == offered
    site.shell(f"{COMMIT}; rm -rf ../old; {CLONE}")
    assert site.build() == offered


def test_a_stash_can_be_popped_after_the_runbook_has_discarded_it(site: Site) -> None:
    trial = site.build(FIRST + "kubelet: {maxPods: 90}")
    site.shell("git stash")
    assert site.follow(runbook.steps("undo-a-build")[1].commands).generation.number == 1
    site.shell("git stash pop")
    assert site.build() == trial


def test_a_corrected_base_is_not_a_revert(site: Site) -> None:
    installed = site.build(TRIAL)
    build = site.open()
    for since in (1, 2, 1):
        build.ownership.change_history(partial(replace, since=since), build.secrets)
        site.shell(COMMIT)
    assert site.build() == installed


def test_a_receipt_that_returns_is_not_a_revert(site: Site) -> None:
    installed = site.build(TRIAL)
    build = site.open()
    for number, fields in ((1, {}), (2, {"written": NOW + timedelta(days=1), "sequence": 9}), (1, {})):
        send(build, number, **fields)
        receipts.take(build)
        site.shell(COMMIT)
    assert site.build() == installed


def test_the_remedy_for_two_reverts_restores_the_newest_history_and_lock_file(site: Site) -> None:
    for version, text in (("3.5.10-1", TRIAL), ("3.5.11-1", TRIAL + "kubelet: {maxPods: 90}")):
        lock_openssl(site.host.root / "ha.yaml", version)
        installed = site.build(text)
        site.shell(COMMIT)
    site.shell(f"git revert --no-edit HEAD HEAD~; {CLONE}")
    assert ancestry.bundle_refusal(site.follow(site.remedies()[0]), installed) is None


@pytest.mark.parametrize("site", ["committed"], indirect=True)
@pytest.mark.parametrize("habit", ["stash", "restore", "revert in a fresh clone"])
def test_git_does_not_bring_back_a_replaced_key(site: Site, habit: str) -> None:
    stolen = site.open().secrets.admin_user("admin")
    main.rekey(site.open(), ["admin.conf"])
    site.shell(HABITS[habit])
    site.follow(site.remedies()[0])
    assert site.open().secrets.admin_user("admin") != stolen


@pytest.mark.parametrize("was_shipped", [False, True])
def test_a_mistyped_name_costs_the_token_only_if_it_was_shipped(site: Site, was_shipped: bool) -> None:
    first = site.build()
    mistyped = site.build(FIRST.replace("worker-1", "wroker-1"))
    [warning] = history.revocation_warnings(site.open())
    assert warning.name == "revoked-credentials:worker-1" and "removes worker-1, and revokes" in warning.text
    offered = site.follow(site.remedies(FIRST)[was_shipped])
    assert (offered.facts[Topic.CREDENTIALS] != first.facts[Topic.CREDENTIALS]) == was_shipped
    assert ancestry.bundle_refusal(offered, first) is None
    assert (ancestry.bundle_refusal(offered, mistyped) is None) == was_shipped, "the cluster has the last word"
    assert site.build() == offered


def test_diff_predicts_the_error_about_a_returning_machine(site: Site) -> None:
    site.build(FIRST.replace("worker-1", "wroker-1"))
    file = site.host.file("ha.yaml", TRIAL)
    with patch.object(main, "describe", return_value=Result("", {})):
        [error] = main.diff(site.open(), str(file)).errors
    assert "cannot add worker-1 again" in str(error)


def test_a_returning_machine_never_gets_a_token_that_was_rekeyed(site: Site) -> None:
    stolen = site.open().secrets.tokens["worker-1"]
    site.shell("cp -a ha.yaml.secrets ../backup")
    main.rekey(site.open(), ["worker-1"])
    site.build()
    site.build(FILE)
    site.shell("rm -r ha.yaml.secrets; mv ../backup ha.yaml.secrets")
    site.build(FIRST, accept="secretStore,returningMachines")
    assert site.open().secrets.tokens["worker-1"] != stolen
