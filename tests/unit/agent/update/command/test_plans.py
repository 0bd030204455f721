"""Test the commands that show a plan. Only a confirmed plan moves the target."""

import io
import json
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import asdict, replace
from unittest.mock import Mock

import pytest

from nodebake.agent.cli import update as cli
from nodebake.agent.cli.main import main
from nodebake.agent.content import index
from nodebake.agent.host import generations
from nodebake.agent.update import progress
from nodebake.agent.update.command import control, plan, stored_bundles
from nodebake.agent.update.command import main as command
from nodebake.agent.update.command.fast_forward import FastForward
from nodebake.agent.update.coordinator.main import Coordinator
from nodebake.agent.update.coordinator.rollout_configmap import RolloutConfigMap
from nodebake.agent.update.machine import assessment
from nodebake.protocol import paths
from nodebake.protocol.errors import InstallError, UpdateError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.machine.restarts import Impact
from nodebake.protocol.updates.facts import NODEBAKE, REQUESTED, REVOKED, Facts, Topic
from nodebake.protocol.updates.rollout import MachineReport, Phase, Rollout, RolloutState
from nodebake.protocol.updates.rotation import CA, Keys, RotationStep
from nodebake.protocol.updates.update_round import MachineEntry
from tests.support.updates.coordinator import MACHINES, MANIFEST, STARTED, Cluster, overwrite, reconcile
from tests.support.updates.follower import VERSIONS
from tests.support.updates.generations import FIRST, NEWEST, REKEYED, child, target_after
from tests.support.updates.plans import Site

Output = pytest.CaptureFixture[str]
OFFLINE = MachineReport(phase=Phase.OFFLINE)


@pytest.fixture
def site(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Site:
    return Site(cluster, monkeypatch)


def test_a_bundle_starts_a_rollout_and_a_second_one_is_refused(site: Site, cluster: Cluster) -> None:
    site.objects.announced = {"Secret shop/login": "uid"}
    site.update(REKEYED)
    rollout = cluster.rollout
    assert (rollout.state, rollout.batch_percent, rollout.timeout) == (RolloutState.UPDATING, 25, 90)
    assert (rollout.consent, rollout.consent_revision) == ({"Secret shop/login": "uid"}, 5)
    assert rollout.manifest == site.target.build.bundle == site.entries[index.STARTED].top
    assert site.backups.create.call_args.kwargs == {"is_before_update": True}
    with pytest.raises(UpdateError, match="is running"):
        site.update(NEWEST)


def test_a_dry_run_only_prints_the_plan(site: Site, cluster: Cluster, capsys: Output) -> None:
    site.objects.lines = ["deleted: Secret shop/login"]
    site.update(REKEYED, dry_run=True)
    assert capsys.readouterr().out.splitlines()[3:-1] == [
        "runc: v1.5.1 -> v1.5.2",
        "workers, updated as one canary per kind of change and then in batches of 25%: worker-1",
        "drained before their update: worker-1",
        "unchanged: control-1",
        "deleted: Secret shop/login",
        "a rollback would return to generation 1",
    ]
    assert not cluster.rollout.is_active
    with pytest.raises(UpdateError, match="no generation before generation 1"):
        site.run(command.roll_back)


def test_each_plan_describes_the_drained_and_the_removed_nodes(
    site: Site, capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.describe_nodes.return_value = ["about the Nodes"]
    site.run(command.reboot, dry_run=True)
    assert "about the Nodes" in capsys.readouterr().out
    facts = {Topic.CREDENTIALS: FIRST.facts[Topic.CREDENTIALS], REVOKED: {"worker-2": "abcdef"}}
    files = {paths.GENERATION: REKEYED.lineage.to_json().encode(), paths.FACTS: json.dumps(facts).encode()}
    monkeypatch.setattr(site, "_files", lambda generation: files)
    site.finish(REKEYED)
    assert "about the Nodes" in capsys.readouterr().out
    site.run(command.roll_back, dry_run=True)
    assert [call.args[3:] for call in site.describe_nodes.call_args_list] == [(), ({"worker-2"},), ({"worker-2"},)]


def test_the_plan_gets_the_accepted_losses_and_stops_before_any_offer(
    site: Site, cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    create = Mock(side_effect=UpdateError("existing objects may lose data"))
    monkeypatch.setattr("nodebake.agent.update.command.objects.removal_plan.create", create)
    monkeypatch.setattr(cli, "System", lambda: cluster.system)
    monkeypatch.setattr(cli, "local_content_service", lambda: cluster.content)
    monkeypatch.setattr(cli, "exit_on_signals", Mock())
    for name in ("signal", "configure"):  # they would change the whole test process
        monkeypatch.setattr(f"nodebake.agent.cli.main.{name}", Mock())
    options = ["--yes", "--accept-loss=a.test", "--accept-loss=b.test", "--reinstall=shop"]

    assert main(["update", "reapply", *options]) == ExitCode.FAILURE

    assert "may lose data" in caplog.text
    assert create.call_args.args[-2:] == (["shop"], ["a.test", "b.test"])
    assert not cluster.config_map
    assert main(["update", "rollback", *options]) == ExitCode.USAGE


@pytest.mark.parametrize("action", ["pause", "resume", "abort"])
def test_a_running_plan_cannot_leave_out_a_machine(
    action: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for name in ("signal", "configure"):
        monkeypatch.setattr(f"nodebake.agent.cli.main.{name}", Mock())
    assert main(["update", action, "--without", "control-3"]) == ExitCode.USAGE
    assert "has no --without" in caplog.text


def test_a_machine_that_refuses_prevents_the_start(site: Site, cluster: Cluster) -> None:
    cluster.reports["worker-1"] = MachineReport(phase=Phase.REFUSED, reason="the disk is full")
    with pytest.raises(UpdateError, match="worker-1 has refused the bundle: the disk is full"):
        site.update(REKEYED)
    assert site.target.build.generation == FIRST.generation


def test_the_plan_for_one_machine_announces_no_drain(site: Site, cluster: Cluster) -> None:
    manifest = replace(MANIFEST, versions=VERSIONS, machines={"control-1": MACHINES["control-1"]})
    reports = {"control-1": MachineReport(phase=Phase.READY, needs_drain=True, impact="restarts kubelet")}
    assert plan.describe(cluster.system, [manifest], reports, STARTED, []) == [
        "updated one at a time: control-1",
        "control-1: restarts kubelet",
    ]


@pytest.mark.parametrize("answer", ["y", "n"])
@pytest.mark.parametrize("event", ["dry run", "abort", "deadline"])
def test_nothing_that_happens_at_the_prompt_erases_the_last_rollout(
    site: Site, cluster: Cluster, monkeypatch: pytest.MonkeyPatch, event: str, answer: str
) -> None:
    def hesitate() -> str:
        if event == "dry run":
            site.update(child(NEWEST, 4), dry_run=True)
        elif event == "abort":
            control.abort(cluster.system)
        else:
            overwrite(cluster.system.root, replace(cluster.rollout, waited=1e6))
            reconcile(cluster, 1)
        return answer

    site.finish(REKEYED)
    before = cluster.rollout
    monkeypatch.setattr("sys.stdin", Mock(readline=hesitate))
    with pytest.raises(UpdateError, match="cannot start the update"):
        site.update(NEWEST, yes=False)
    assert replace(cluster.rollout, sequence=before.sequence) == before
    assert site.target == before.target
    site.run(command.roll_back)
    assert (cluster.rollout.title, cluster.rollout.manifest) == ("rollback to generation 1", before.manifest)


@pytest.mark.parametrize("at_prompt", [None, signal.SIGINT], ids=["end of input", "Ctrl-C"])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP, signal.SIGTERM])
def test_no_signal_prevents_the_withdrawal_of_a_plan(
    site: Site, cluster: Cluster, monkeypatch: pytest.MonkeyPatch, at_prompt: int | None, number: int
) -> None:
    def leave() -> str:
        monkeypatch.setattr(RolloutConfigMap, "write", interrupted_write)
        if at_prompt:
            handlers[at_prompt](at_prompt, None)
        return ""

    def interrupted_write(config_map: RolloutConfigMap, rollout: Rollout) -> Rollout | None:
        handlers[number](number, None)
        return write(config_map, rollout)

    site.finish(REKEYED)
    write = RolloutConfigMap.write
    handlers: dict[int, Callable[[int, None], None]] = {}
    monkeypatch.setattr(cli, "signal", Mock(signal=handlers.__setitem__, **signal.Signals.__members__))
    monkeypatch.setattr("sys.stdin", Mock(readline=leave))
    cli.exit_on_signals()
    with pytest.raises(SystemExit) as raised:
        site.update(NEWEST, yes=False)
    assert raised.value.code == 128 + (at_prompt or number)
    assert cluster.rollout.state == RolloutState.FINISHED


def test_a_command_under_nohup_keeps_ignoring_hangups() -> None:
    code = f"import signal, {cli.__name__} as cli; cli.exit_on_signals(); signal.raise_signal(signal.SIGHUP)"
    assert subprocess.run(["nohup", sys.executable, "-c", code], capture_output=True).returncode == 0


def test_a_confirmed_bundle_is_kept_although_another_was_uploaded_at_the_prompt(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    def hesitate() -> str:
        uploads.append(site.entries[index.OFFERED])
        with pytest.raises(UpdateError, match="no such machine"):
            site.update(NEWEST, dry_run=True, absent=["typo"])
        return "y"

    uploads: list[index.Entry] = []
    monkeypatch.setattr("sys.stdin", Mock(readline=hesitate))
    site.update(REKEYED, yes=False)
    assert [site.entries[index.STARTED]] == uploads


def test_a_later_iso_moves_no_target_and_leaves_the_bundles_on_site_usable(site: Site) -> None:
    declined = child(NEWEST, 4)
    site.finish(REKEYED, NEWEST)
    site.write(paths.GENERATION, declined.to_json())
    assert site.target.build.generation == NEWEST.generation
    for head in (NEWEST, REKEYED, declined):
        site.update(head, dry_run=True)
    with pytest.raises(UpdateError, match="has replaced it"):
        site.update(FIRST)


@pytest.mark.parametrize(("peers", "number"), [("", 2), ("control-2 192.0.2.2\n", 1)])
def test_reapply_confirms_an_isos_generation_only_if_all_control_planes_have_it(
    site: Site, peers: str, number: int
) -> None:
    site.write(paths.API_SERVERS, f"control-1 192.0.2.1\n{peers}")
    site.write(paths.GENERATION, REKEYED.to_json())
    site.run(command.reapply)
    site.finish()
    assert site.target.build.number == number
    site.backups.create.assert_called_once()


def test_a_rollback_replaces_a_running_update_and_keeps_both_bundles(site: Site, cluster: Cluster) -> None:
    site.finish(REKEYED)
    earlier = site.entries[index.STARTED]
    site.objects.announced = {"Secret shop/login": "uid"}
    site.update(NEWEST)
    withdrawn = site.entries[index.STARTED]
    site.objects.announced = {}
    for _ in ("the first rollback", "a second one, for a machine that was replaced since"):
        cluster.reports["worker-1"] = MachineReport(phase=Phase.READY)
        site.run(command.roll_back)
        assert (site.target.build.bundle, site.target.confirmed.bundle) == (earlier.top, withdrawn.top)
        assert (site.entries[index.PREVIOUS], site.entries[index.STARTED]) == (earlier, withdrawn)
        reconcile(cluster, 3)
        assert (cluster.rollout.message, cluster.rollout.consent) == ("rolling back worker-1", {})
        site.finish()
    assert site.backups.create.call_count == 4


def test_the_previous_bundle_is_a_rollback_and_the_withdrawn_bundle_is_an_update(site: Site, cluster: Cluster) -> None:
    site.finish(REKEYED, NEWEST, REKEYED)
    assert (cluster.rollout.title, cluster.rollout.state_name) == ("rollback to generation 2", "rolled-back")
    site.finish(NEWEST)
    assert not cluster.rollout.is_rollback
    site.run(command.roll_back)
    assert site.target.build.generation == REKEYED.generation


@pytest.mark.parametrize("case", ["late machine", "dry run", "newer plan"])
def test_a_rollback_halts_only_the_rollout_that_it_was_planned_for(
    site: Site, cluster: Cluster, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    def run_again(*_: object) -> object:
        started = cluster.rollout.started + (case == "newer plan")
        overwrite(cluster.system.root, replace(cluster.rollout, state=RolloutState.UPDATING, started=started))
        return site.objects

    site.finish(REKEYED)
    monkeypatch.setattr("nodebake.agent.update.command.objects.removal_plan.create", run_again)
    with nullcontext() if case == "late machine" else pytest.raises(UpdateError, match="is running"):
        site.run(command.roll_back, dry_run=case == "dry run")
    assert (cluster.rollout.state, site.target.is_rollback) == (RolloutState.UPDATING, case == "late machine")


def test_only_a_server_can_refuse_a_rollback(site: Site, cluster: Cluster) -> None:
    site.finish(REKEYED)
    cluster.reports = dict.fromkeys(MACHINES, MachineReport(phase=Phase.REFUSED, reason="it has stored data"))
    with pytest.raises(UpdateError, match="control-1 has refused the rollback: it has stored data"):
        site.run(command.roll_back)
    assert not site.target.is_rollback
    cluster.reports["control-1"] = MachineReport(phase=Phase.READY, health_problem="broken by the update")
    site.run(command.roll_back)


def test_secrets_that_return_need_more_than_yes(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.finish(REKEYED)
    site.objects.returning = ["Secret shop/login"]
    monkeypatch.setattr("sys.stdin", io.StringIO("y\ny\nrestore\n"))
    with pytest.raises(UpdateError, match="--yes is not enough"):
        site.run(command.roll_back)
    assert not site.target.is_rollback
    site.run(command.roll_back)
    assert site.target.is_rollback


def test_looser_settings_need_more_than_yes(site: Site, monkeypatch: pytest.MonkeyPatch, capsys: Output) -> None:
    site.finish(REKEYED)
    issuer = "token issuer https://id.example.org"
    step = Mock(goes_back=True, os_version="", is_optional=False)
    report = assessment.prepared(step, Mock(), Impact(loosened=[issuer]))
    site.cluster.reports["control-1"] = MachineReport.parse(asdict(report))
    monkeypatch.setattr("sys.stdin", io.StringIO("y\ny\nrestore\n"))
    with pytest.raises(UpdateError, match="--yes is not enough"):
        site.run(command.roll_back)
    assert f"BROUGHT BACK: {issuer}" in capsys.readouterr().out and not site.target.is_rollback
    site.run(command.roll_back)
    assert site.target.is_rollback


def add_dead_control_plane(site: Site, count: int, report: MachineReport) -> None:
    """Give the cluster `count` control planes with this report, except that control-2 is offline."""
    names = [f"control-{number + 1}" for number in range(count)]
    site.manifest = replace(site.manifest, machines=MACHINES | dict.fromkeys(names, MachineEntry("control-plane")))
    site.cluster.reports |= dict.fromkeys(names, report) | {"control-2": OFFLINE}


@pytest.mark.parametrize(
    ("count", "impact", "warning"),
    [
        (3, "restarts etcd", "the Kubernetes API is down during the restart of control-1, control-3"),
        (3, "restarts kube-apiserver; changes /etc/etcd", "the Kubernetes API stays available"),
        (5, "restarts etcd", "the Kubernetes API stays available"),
    ],
)
def test_an_update_goes_on_without_a_named_control_plane(
    site: Site, cluster: Cluster, capsys: Output, count: int, impact: str, warning: str
) -> None:
    add_dead_control_plane(site, count, MachineReport(phase=Phase.READY, impact=impact))
    with pytest.raises(UpdateError, match="add: --without control-2"):
        site.update(REKEYED, absent=["control-3"])
    site.update(REKEYED, absent=["control-2"])
    assert warning in capsys.readouterr().out
    for _ in range(25):
        reconcile(cluster, 1)
        cluster.reports |= dict.fromkeys(cluster.rollout.assignments, MachineReport(phase=Phase.DONE))
    assert cluster.rollout.message == "finished; offline, will be updated when they come back: control-2"


def test_key_rotations_and_minor_upgrades_need_all_control_planes(site: Site) -> None:
    add_dead_control_plane(site, 3, MachineReport(phase=Phase.READY))
    with pytest.raises(UpdateError, match="no such machine"):
        site.update(REKEYED, absent=["control-9"])
    upgrade = replace(site.manifest, versions={**VERSIONS, "kubernetes": "v1.38.0"})
    for manifest in (upgrade, replace(site.manifest, keys=Keys(["first"], [CA], RotationStep.TRUST))):
        site.manifest = manifest
        with pytest.raises(UpdateError, match="need all servers"):
            site.update(REKEYED, absent=["control-2"])


@pytest.mark.parametrize("phase", [Phase.READY, Phase.EMULATING])
@pytest.mark.parametrize("is_reapplied", [False, True])
def test_a_rollback_needs_a_control_plane_that_may_have_ended_its_emulation(
    site: Site, cluster: Cluster, phase: Phase, is_reapplied: bool
) -> None:
    add_dead_control_plane(site, 3, MachineReport(phase=Phase.DONE))
    cluster.reports |= {"control-2": MachineReport(phase=phase), "worker-1": MachineReport(phase=Phase.DONE)}
    site.update(REKEYED)
    reconcile(cluster, 2)
    assert "control-2" in cluster.rollout.assignments
    cluster.reports["control-2"] = MachineReport(phase=Phase.LOST)
    reconcile(cluster, 3)
    if is_reapplied:
        site.run(command.reapply, absent=["control-2"])
    refusal = pytest.raises(UpdateError, match="control-2 may have stored data")
    with refusal if phase == Phase.EMULATING else nullcontext():
        site.run(command.roll_back, absent=["control-2"])
    assert site.target.is_rollback == (phase == Phase.READY)


def test_a_reboot_needs_no_bundle_commits_nothing_and_keeps_the_rollback_generation(
    site: Site, cluster: Cluster, capsys: Output
) -> None:
    site.finish(REKEYED)
    cluster.commit.run.reset_mock()
    cluster.reports = dict.fromkeys(MACHINES, MachineReport(phase=Phase.READY, needs_drain=True, needs_reboot=True))
    site.run(command.reboot)
    assert "warning: the Kubernetes API is down during the restart of control-1" in capsys.readouterr().out
    with pytest.raises(UpdateError, match="the restart of all machines has not finished"):
        site.run(command.reboot)
    cluster.reports["control-1"] = MachineReport(phase=Phase.DONE)
    reconcile(cluster, 3)
    assert cluster.rollout.message == "restarting worker-1" and cluster.node["spec"]["unschedulable"]
    assert cluster.rollout.deadline > cluster.rollout.longest_silence > 2 * 600, "the firmware may run twice"
    site.finish()
    assert (cluster.rollout.message, cluster.rollout.consent) == ("finished", {})
    cluster.commit.run.assert_not_called()
    site.run(command.roll_back)
    assert cluster.rollout.title == "rollback to generation 1"


@pytest.mark.parametrize("end", ["finish", "abort", "restore"])
@pytest.mark.parametrize("is_rollback", [False, True])
def test_a_worker_that_was_off_gets_its_turn_after_two_reboots(
    site: Site, cluster: Cluster, monkeypatch: pytest.MonkeyPatch, is_rollback: bool, end: str
) -> None:
    clock = Mock(monotonic=Mock(return_value=0), time=Mock(return_value=0))
    for module in ("main", "lease"):
        monkeypatch.setattr(f"nodebake.agent.update.coordinator.{module}.time", clock)
    site.finish(REKEYED, NEWEST, REKEYED if is_rollback else NEWEST)
    before = cluster.rollout
    cluster.reports["worker-1"] = OFFLINE
    coordinator = Coordinator(cluster.system, "control-1", cluster.content)
    for _ in range(2):
        site.run(command.reboot)
        if end == "abort":
            control.abort(cluster.system)
        elif end == "restore":
            progress.store(cluster.system, replace(cluster.rollout, sequence=cluster.rollout.sequence + 1))
        coordinator.reconcile()
        coordinator.reconcile()
        assert cluster.rollout.is_reboot and not cluster.rollout.is_active
    result = cluster.rollout.message
    clock.monotonic.return_value = 61
    coordinator.reconcile()
    assert (cluster.rollout.manifest, cluster.rollout.state_name) == (before.manifest, before.state_name)
    assert cluster.rollout.message.endswith(result)
    cluster.reports["worker-1"] = MachineReport(phase=Phase.READY)
    reconcile(cluster, 2)
    assert cluster.rollout.assignments == {"worker-1": "activate"}
    assert not cluster.rollout.deploys(site.target)


def test_a_restored_site_keeps_the_withdrawn_bundle_for_its_credentials(site: Site) -> None:
    site.finish(REKEYED, NEWEST, REKEYED)
    withdrawn = site.entries[index.STARTED]
    site.entries = {index.OFFERED: withdrawn}  # as after a total loss and `nodebake apply`
    site.finish(REKEYED)
    assert site.target.confirmed.bundle == withdrawn.top


@pytest.mark.parametrize("event", ["recover", "abort"])
def test_a_rollout_that_cannot_be_resumed_names_the_command_that_continues_it(
    site: Site, cluster: Cluster, event: str
) -> None:
    site.update(REKEYED)
    control.pause(cluster.system)
    if event == "recover":
        generations.remember_target(cluster.system, site.target.found_in("another etcd cluster"))
    else:
        control.abort(cluster.system)
    with pytest.raises(UpdateError, match="sudo nodebake update reapply"):
        control.resume(cluster.system, force=False)
    site.run(command.reapply)
    control.pause(cluster.system)
    control.resume(cluster.system, force=False)
    assert cluster.rollout.deploys(site.target)


def test_the_remedies_lead_past_a_machine_that_hangs_in_its_turn(site: Site, cluster: Cluster) -> None:
    cluster.reports["worker-1"] = MachineReport(phase=Phase.READY)
    site.update(REKEYED)
    reconcile(cluster, 2)
    for remedy in (control.pause, control.abort):
        with pytest.raises(UpdateError, match=f"sudo nodebake update {remedy.__name__}"):
            site.update(NEWEST)
        remedy(cluster.system)
    site.update(NEWEST)


def test_reapply_ignores_a_declined_generation_that_was_rolled_back_by_hand(site: Site) -> None:
    first = site.target.build
    site.write(paths.API_SERVERS, "control-1 192.0.2.1\n")
    site.write(paths.GENERATION, REKEYED.to_json())
    site.run(command.reapply, dry_run=True)
    site.write(paths.GENERATION, FIRST.to_json())
    site.run(command.reapply)
    assert site.target.build == first


@pytest.mark.parametrize("is_deployed", [False, True])
@pytest.mark.parametrize("is_finished", [False, True])
def test_reapply_does_not_finish_an_update_without_its_objects(
    site: Site, cluster: Cluster, monkeypatch: pytest.MonkeyPatch, is_finished: bool, is_deployed: bool
) -> None:
    site.update(REKEYED)
    if is_finished:
        site.finish()
    else:
        control.abort(cluster.system)
    before = site.target
    monkeypatch.setattr("nodebake.agent.update.command.node_files.find", lambda *_: None)
    monkeypatch.setattr("nodebake.agent.update.command.node_files.facts", lambda *_: None)
    record = Mock(deployed=Mock(is_of=lambda build: is_deployed and build.generation == REKEYED.generation))
    monkeypatch.setattr("nodebake.agent.update.command.main.inventory_configmap", Mock(get=lambda _: record))
    if is_finished and is_deployed:
        site.run(command.reapply)
        assert site.target.keeps_objects
    else:
        with pytest.raises(UpdateError, match=r"still have to be applied.*nodebake update BUNDLE"):
            site.run(command.reapply)
        assert site.target == before


def test_a_rollback_names_the_extra_packages_that_it_removes() -> None:
    withdrawn: Facts = {Topic.PACKAGES: {"amd64/snmpd": "5.9"}, REQUESTED: {"snmpd": ""}}
    lines = plan.describe_target(target_after("2 1"), withdrawn, {})
    assert "removed extra packages: amd64/snmpd (5.9)" in lines


def test_the_first_plan_after_a_rollback_compares_with_what_runs() -> None:
    running: Facts = {Topic.CHARTS: {"shop/web": "1.0"}, Topic.USERS: {"bob": "key"}}
    withdrawn: Facts = {Topic.CHARTS: {"shop/web": "2.0", "shop/mail": "1.0"}, Topic.USERS: {"eve": "key"}}
    offered: Facts = {Topic.CHARTS: {"shop/web": "3.0"}, Topic.USERS: {"eve": "key"}}
    move = FastForward.__new__(FastForward)
    vars(move).update(_cluster=replace(FIRST, facts=withdrawn), _offered=replace(REKEYED, facts=offered))
    vars(move).update(_refusal=lambda *_: None, _id_to_type="")
    [line] = move.plan({}, running)
    assert "shop/web (1.0 -> 3.0)" in line


def test_the_command_compares_with_the_generation_that_a_rollback_has_restored(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.finish(REKEYED)
    site.run(command.roll_back)
    site.finish()
    monkeypatch.setattr("nodebake.agent.update.command.node_files.facts", lambda _, __, build: {"of": build.number})
    monkeypatch.setattr(FastForward, "plan", compare := Mock(return_value=[]))
    site.update(NEWEST, dry_run=True)
    assert compare.call_args.args[1] == {"of": 1}


def test_a_rollback_without_undo_records_moves_only_machines(
    site: Site, monkeypatch: pytest.MonkeyPatch, capsys: Output
) -> None:
    site.finish(REKEYED)
    monkeypatch.setattr("nodebake.agent.update.command.objects.removal_plan.has_checkpoint", lambda *_: False)
    site.run(command.roll_back)
    assert site.target.keeps_objects and "revert the cluster file" in capsys.readouterr().out


def test_a_stored_blob_that_the_content_service_has_changed_is_refused() -> None:
    with pytest.raises(UpdateError, match="has changed the blob"):
        stored_bundles.blob(Mock(send=Mock(return_value=b"forged")), "0" * 64)


@pytest.mark.parametrize("version", ["0.4.0", "0.5.0"])
def test_a_rollback_returns_to_nodebake_0_5_but_not_to_0_4(site: Site, version: str) -> None:
    site.facts[1] = {NODEBAKE: {"nodebake": version}}
    site.finish(REKEYED)
    if version == "0.4.0":
        with pytest.raises(InstallError, match=r"cannot return to Nodebake 0\.4\.0"):
            site.run(command.roll_back)
    else:
        site.run(command.roll_back)
    assert site.target.is_rollback == (version == "0.5.0")
