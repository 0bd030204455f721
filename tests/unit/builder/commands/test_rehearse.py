"""The arguments, the throwaway build and the output of `doit rehearse`."""

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.builder.checks.objects import controller_images
from nodebake.builder.commands import cli, rehearse
from nodebake.builder.commands.arguments import command_line
from nodebake.builder.lab.rehearsal import miniature
from nodebake.builder.lab.rehearsal.table import Step
from nodebake.builder.lab.rehearsal.verdicts import ROLLOUT, SiteState, Status, Verdict, title_of
from nodebake.builder.site import lock_file
from nodebake.builder.site.context import Build
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.tasks.prepare import prepare_build
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import Lines
from tests.support.builder.cluster_files import NOW, SMALL, load


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Build:
    monkeypatch.setattr(command_line, "options", {})
    cluster = load(tmp_path, SMALL)
    host = BuildHost(build=tmp_path / "build", progress=Lines(), choices=lock_file.beside(cluster.file))
    return Build(cluster, host, tmp_path / "c.yaml.secrets", NOW)


def test_a_clone_without_the_store_gets_throwaway_keys(site: Build, tmp_path: Path) -> None:
    site.ownership.id_path.write_text("an existing cluster")
    site.host.choices.remember("tags", "app:1", "locked")
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    build = site.throwaway(miniature.derive(site.cluster), tmp_path / "scratch")
    prepare_build(build)
    build.host.choices.remember("tags", "app:2", "new")
    assert build.host.choices.get("tags", "app:1") == "locked" and build.ownership.history_path.exists()
    assert {path: path.read_bytes() for path in tmp_path.iterdir() if path.name != "scratch"} == before


@pytest.mark.parametrize(
    ("manifest", "options", "problem"),
    [
        ("none.yaml", {}, "no such file"),
        (".", {}, "contains the cluster file"),
        ("", {"timeout": "5m"}, "not a number"),
        ("", {"images": "none"}, "does not exist"),
        ("", {"seed": "none.yaml"}, "no such file"),
        ("", {"from": "--help"}, "neither a directory"),
    ],
)
def test_bad_arguments_start_nothing(site: Build, manifest: str, options: dict[str, str], problem: str) -> None:
    command_line.options |= options
    with pytest.raises(BakeError, match=problem):
        rehearse.rehearse(site, [str(site.cluster.file.parent / manifest)] if manifest else [])
    assert not site.host.build.exists()


def test_jobs_that_the_site_would_get_are_refused(site: Build, tmp_path: Path) -> None:
    (tmp_path / "seed.yaml").write_text("{apiVersion: batch/v1, kind: Job, metadata: {name: seed}}")
    site.cluster = load(tmp_path, SMALL + "extraObjects: [seed.yaml]")
    command_line.options["seed"] = str(tmp_path / "seed.yaml")
    with pytest.raises(BakeError, match="the real site would get"):
        rehearse.rehearse(site, [])


def test_a_seed_file_among_the_tests_is_no_test(site: Build, tmp_path: Path) -> None:
    folder = tmp_path / "rehearsal"
    folder.mkdir()
    for name in ("seed", "test"):
        job = f"{{apiVersion: batch/v1, kind: Job, metadata: {{name: {name}, namespace: null}}}}"
        (folder / f"{name}.yaml").write_text(job)
    command_line.options["seed"] = str(folder / "../rehearsal/seed.yaml")
    files = rehearse._seeds_and_tests([str(folder)], site)
    assert [list(map(title_of, rehearse._jobs(part))) for part in files] == [["Job default/seed"], ["Job default/test"]]


def test_jobs_with_one_name_are_refused_because_only_one_would_run(site: Build, tmp_path: Path) -> None:
    files = [tmp_path / "first.yaml", tmp_path / "second.yaml"]
    for file, namespace in zip(files, ("null", "default"), strict=True):
        file.write_text(f"{{apiVersion: batch/v1, kind: Job, metadata: {{name: check, namespace: {namespace}}}}}")
    with pytest.raises(BakeError, match=r"Job default/check: .*first\.yaml has a Job with this name"):
        rehearse._seeds_and_tests(list(map(str, files)), site)


def test_seeds_without_a_job_are_refused(site: Build, tmp_path: Path) -> None:
    (tmp_path / "seed.yaml").write_text("{apiVersion: v1, kind: Pod, metadata: {name: seed}}")
    command_line.options |= {"seed": str(tmp_path / "seed.yaml"), "from": "absent"}
    with pytest.raises(BakeError, match="has no Job"):
        rehearse.rehearse(site, [])


def test_an_update_that_has_not_reached_the_workloads_is_no_tested_upgrade() -> None:
    update = {"nodebake update": Verdict(Status.UNTESTABLE)}
    result = rehearse.describe([], {Step.INSTALL: {}, Step.UPDATE: update}, "", ["data disks"])
    assert "No upgrade was tested" in result.text and not result.document["upgrade_tested"]


def test_an_update_that_has_not_reached_the_workloads_repairs_no_failure() -> None:
    results = {Step.INSTALL: {"Pod a": Verdict(Status.FAILED)}, Step.UPDATE: {ROLLOUT: Verdict(Status.UNTESTABLE)}}
    assert rehearse.describe([], results, "", ["data disks"]).has_failures


def test_the_last_line_names_a_rollout_that_waits_for_an_untestable_workload() -> None:
    update = dict.fromkeys(["Pod gpu", "nodebake update"], Verdict(Status.UNTESTABLE))
    result = rehearse.describe([], {Step.INSTALL: {}, Step.UPDATE: update, Step.ROLLBACK: update}, "")
    assert result.text.endswith("4 of 4 not tested: a complete update, a complete rollback, Pod gpu.")
    assert not result.document["upgrade_tested"]


def test_changes_that_the_lab_lacks_have_rows_without_an_update() -> None:
    result = rehearse.describe([], {Step.INSTALL: {"Pod a": Verdict(Status.FAILED)}}, "same files", ["data disks"])
    assert "not testable  Change: data disks" in result.text and result.has_failures


def test_the_update_resolves_an_entry_that_the_current_lock_file_lacks(site: Build, tmp_path: Path) -> None:
    earlier_lock = lock_file.beside(tmp_path / "earlier.yaml")
    earlier_lock.remember("tags", "app:1", "earlier")
    assert site.throwaway(site.cluster, tmp_path / "scratch", earlier_lock).host.choices.get("tags", "app:1")
    assert not site.throwaway(site.cluster, tmp_path / "scratch").host.choices.get("tags", "app:1")


def test_only_failures_fail_and_missing_images_can_be_pasted(site: Build, tmp_path: Path) -> None:
    rows = {"Pod a": Verdict(Status.READY), "Pod gpu": Verdict(Status.UNTESTABLE)}
    assert cli._report(rehearse.describe([], {Step.INSTALL: rows}, "no reason", wants_upgrade=False), as_json=True) == 0
    rows["Pod db"] = Verdict(Status.FAILED, "missing", ["quay.io/team/db:1"], log=["\x1b[2Jpanic"])
    result = rehearse.describe([], {Step.INSTALL: rows}, "no reason", wants_upgrade=False)
    assert cli._report(result, as_json=False) == 1
    *_, images, summary = result.text.split("\n\n")
    assert "| \\x1b[2Jpanic" in result.text and not result.document["upgrade_tested"]
    assert summary == "1 ready, 1 failed, 1 of 3 not tested: Pod gpu. No upgrade was tested: no reason."
    assert load(tmp_path, SMALL + images).images == ("quay.io/team/db:1",)


def test_one_table_has_all_steps() -> None:
    ready = Verdict(Status.READY)
    crash = Verdict(Status.FAILED, "exited", log=["unknown schema"])
    results = {
        Step.INSTALL: {"Pod app": ready},
        Step.UPDATE: {"Pod app": crash, "Pod new": ready},
        Step.ROLLBACK: {"Pod app": crash},
    }
    assert rehearse.describe([], results, "").text.splitlines() == [
        "INSTALL  UPDATE  ROLLBACK  WORKLOAD",
        "-        ready   -         Pod new",
        "ready    failed  failed    Pod app",
        "    update, rollback: exited",
        "    | unknown schema",
        "",
        "2 ready, 2 failed, 0 of 4 not tested.",
    ]


@pytest.mark.parametrize(
    ("statuses", "fails"),
    [
        ("ready ready ready", False),
        ("ready failed ready", True),
        ("ready ready failed", True),
        ("failed failed failed", True),
        ("failed ready failed", False),
    ],
)
def test_a_failure_counts_unless_the_update_repairs_it(statuses: str, fails: bool) -> None:
    results = {step: {"Pod a": Verdict(Status(word))} for step, word in zip(Step, statuses.split(), strict=True)}
    assert rehearse.describe([], results, "").has_failures == fails


@pytest.mark.parametrize(
    ("reason", "line", "fails"),
    [("code 1", "10:07 no host", False), ("code 3", "09:58 no host", True), ("code 1", "10:07 unknown schema", True)],
)
def test_a_rollback_may_only_repeat_the_earlier_failure(reason: str, line: str, fails: bool) -> None:
    results = {
        Step.INSTALL: {"Pod a": Verdict(Status.FAILED, "code 1", log=["09:58 no host"])},
        Step.UPDATE: {"Pod a": Verdict(Status.READY)},
        Step.ROLLBACK: {"Pod a": Verdict(Status.FAILED, reason, log=[line])},
    }
    assert rehearse.describe([], results, "").has_failures == fails


@pytest.mark.parametrize(
    ("version", "status", "rollouts"),
    [("v1.36.9", Status.READY, 2), ("v1.37.3", Status.READY, 1), ("v1.37.3", Status.UNTESTABLE, 1)],
)
def test_only_a_patch_of_kubernetes_is_rolled_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: str, status: Status, rollouts: int
) -> None:
    monkeypatch.setattr("nodebake.builder.site.history.generation", Mock())
    old, new = (
        SiteState(load(tmp_path, f"{SMALL}kubernetes: {{version: {name}}}"), ()) for name in ("v1.36.8", version)
    )
    steps = Mock(**{"roll_out.return_value": dict.fromkeys([ROLLOUT, "Pod a"], Verdict(status))})
    build = Mock(**{"paths.update.return_value": (None, None), "host.accepted": ()})
    results = rehearse._update_and_roll_back(steps, build, old, new)
    assert steps.roll_out.call_count == rollouts
    assert ("minor upgrade" in results[Step.ROLLBACK][ROLLOUT].reason) == (rollouts == 1)


OPERATOR = "Deployment/shop/operator@1.0"
ROW = "Images of Deployment shop/operator"
PROVEN = Verdict(Status.READY, started_images=["a.example/agent:1"])


@pytest.fixture
def steps(site: Build, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Stand in for the lab and its builds. The site has one controller, and both states give the same files."""
    steps = Mock(seeds=[], **{"install.return_value": {ROW: PROVEN}})
    state = SiteState(site.cluster, (), controllers=[OPERATOR])
    monkeypatch.setattr(rehearse, "_temporary_lab", lambda _: nullcontext((tmp_path / "lab", None)))
    for name, result in {"_build": state, "system_image": None, "Stage": Mock(), "Steps": steps}.items():
        monkeypatch.setattr(rehearse, name, Mock(return_value=result))
    monkeypatch.setattr("nodebake.builder.lab.devices.restrict", Mock())
    monkeypatch.setattr("nodebake.builder.site.history.generation", Mock(return_value=Mock(number=1)))
    return steps


@pytest.mark.usefixtures("steps")
@pytest.mark.parametrize(("origin", "code"), [("", 1), ("copy", 1), (".", 0)])
def test_an_untested_upgrade_fails_unless_only_the_installation_is_wanted(
    site: Build, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, origin: str, code: int
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "copy").mkdir()
    site.cluster.file.copy_into(tmp_path / "copy")
    command_line.options |= {"from": origin} if origin else {}
    result = rehearse.rehearse(site, [])
    assert cli._report(result, as_json=False) == code
    assert result.text.endswith("add from=.") == bool(code)


def test_an_update_that_the_lab_cannot_finish_fails() -> None:
    update = dict.fromkeys(["Pod gpu", ROLLOUT], Verdict(Status.UNTESTABLE))
    assert rehearse.describe([], {Step.INSTALL: {}, Step.UPDATE: update}, "").has_failures


def test_a_proof_is_remembered_until_the_controller_lacks_an_image(site: Build, steps: Mock, tmp_path: Path) -> None:
    def is_proven() -> bool:
        return not list(controller_images.unproven(site.cluster, {OPERATOR: ""}, lock_file.of(site.cluster)))

    [warning] = controller_images.unproven(site.cluster, {OPERATOR: ""}, site.host.choices)
    *_, lines, _ = rehearse.rehearse(site, []).text.split("\n\n")
    assert is_proven() and warning.matches(load(tmp_path, SMALL + lines).acknowledged_warnings)
    steps.install.return_value = {ROW: Verdict(Status.UNTESTABLE, "no sample")}
    assert "acknowledgedWarnings" not in rehearse.rehearse(site, []).text and is_proven()
    steps.install.return_value = {ROW: Verdict(Status.UNTESTABLE, "not ready", ["a.example/other:1"])}
    rehearse.rehearse(site, [])
    assert not is_proven()


def test_the_proof_of_the_earlier_state_does_not_count_for_the_update(site: Build) -> None:
    results = {
        Step.INSTALL: {ROW: PROVEN},
        Step.UPDATE: {ROLLOUT: Verdict(Status.FAILED)},
        Step.ROLLBACK: {ROW: PROVEN},
    }
    assert rehearse._remember(site, SiteState(site.cluster, (), controllers=[OPERATOR]), results) == []
    assert not site.host.choices.path.exists()


def test_images_of_tests_give_no_lines_that_would_hide_their_absence(site: Build) -> None:
    command_line.options["images"] = "test-images"
    state = SiteState(site.cluster, (), controllers=[OPERATOR])
    assert "acknowledgedWarnings:" not in rehearse._remember(site, state, {Step.INSTALL: {ROW: PROVEN}})
    assert list(controller_images.incomplete(site.cluster, [OPERATOR], site.host.choices, provided=()))


@pytest.mark.parametrize(("version", "agent", "is_proven"), [("2.0", 1, False), ("2.0", 2, True), ("1.0", 1, True)])
def test_pods_of_the_earlier_version_do_not_prove_a_controller(
    site: Build, steps: Mock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: str, agent: int, is_proven: bool
) -> None:
    name = OPERATOR.replace("1.0", version)
    states = [SiteState(site.cluster, (), controllers=[controller]) for controller in (OPERATOR, name)]
    updated = {ROW: PROVEN._replace(started_images=[f"a.example/agent:{agent}"])}
    monkeypatch.setattr(rehearse, "_build", Mock(side_effect=states))
    monkeypatch.setattr(rehearse, "_update_and_roll_back", Mock(return_value={Step.UPDATE: updated}))
    monkeypatch.setattr("nodebake.builder.site.history.generation", Mock(return_value=Mock(number=2)))
    command_line.options["from"] = str(tmp_path)
    assert ("from=." in rehearse.rehearse(site, []).text) != is_proven
    assert (name in site.host.choices.section(controller_images.SECTION)) == is_proven


@pytest.mark.usefixtures("steps")
def test_a_read_only_site_gets_its_results(site: Build, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(site.host.choices, "replace", Mock(side_effect=BakeError("cannot write here")))
    text = rehearse.rehearse(site, []).text
    assert "is unchanged: cannot write here" in text and f"unknown-images:{OPERATOR}" in text
