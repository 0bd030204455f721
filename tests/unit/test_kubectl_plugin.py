"""The kubectl plug-in imports nothing of Nodebake, so these tests keep it in agreement with the agent."""

import inspect
import itertools
import json
import re
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock, call

import pytest

from nodebake import kubectl_plugin as plugin
from nodebake.agent.host.files import write_atomic
from nodebake.agent.update import progress
from nodebake.agent.update.command import stored_bundles
from nodebake.builder.sources.debian.runtime import PYTHON
from nodebake.protocol import paths
from nodebake.protocol.updates.rollout import Assignment, Phase, Rollout, RolloutState
from tests.support.manual.command_reference import nodebake_commands, whole_usage

RUNNING = Rollout("a", 2, 0, 10, 600, state=RolloutState.UPDATING, rounds=("a",))


def follow(*rollouts: Rollout) -> int:
    return plugin.follow((json.loads(json.dumps(rollout.document())), rollout.message) for rollout in rollouts)


def test_it_knows_the_agents_options_python_and_output() -> None:
    commands = nodebake_commands()
    usage = "".join(whole_usage(commands[name]) for name in plugin.COMMANDS)
    own = ("--output", "--target", "--due")  # the plug-in handles the first. The others are for consoles and timers
    assert {"--help", *re.findall(r"--[a-z-]+", usage)} == {*plugin.FLAGS, *plugin.OPTIONS, *own}
    assert f"[BUNDLE|{'|'.join(plugin.CONTROLS)}]" in usage
    assert set(plugin.PENDING_PHASES) == set(progress._PENDING_PHASES)
    assert (paths.PROGRAMS / PYTHON).full_match(plugin.PYTHON)
    line = re.findall(r'print\("(.*)"\)', inspect.getsource(progress.follow))[0]
    assert plugin.ROLLOUT_STARTED.search(f"{line}\n".encode())
    assert not plugin.ROLLOUT_STARTED.search(f"worker-1: {line}\n".encode())


@pytest.mark.parametrize("name", ["python3.13", "python3.15"])
def test_it_finds_the_python_of_any_payload(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / name).symlink_to(sys.executable)
    monkeypatch.setattr(plugin, "PYTHON", plugin.PYTHON.replace(str(paths.PROGRAMS), str(tmp_path)))
    source = "def serve(): print(sys.argv[1:])"
    words = ["restore", "a b", "$HOME", "*"]
    command = plugin.serve_command(len(source), words)
    assert subprocess.run(command, input=source, capture_output=True, text=True).stdout == f"{words}\n"


def test_an_upload_takes_no_space_once_its_bundle_is_stored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    last_line = re.findall(r'print\("(.*)"\)', inspect.getsource(stored_bundles.distribute))[-1]
    uploads = [tmp_path / "update.tar", tmp_path / "blobs" / "digest"]
    other_file = tmp_path / "notes"  # in a container, systemd may go on without a private /var/tmp
    for file in (*uploads, other_file):
        write_atomic(file, "content")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(plugin, "threading", Mock())
    process = Mock(returncode=0)
    process.stdout.read1.side_effect = [b"copying\n", last_line[:5].encode(), f"{last_line[5:]}\n".encode(), b""]
    monkeypatch.setattr(plugin, "subprocess", Mock(Popen=Mock(return_value=process)))
    sizes = []
    channel = Mock(send=lambda *_: sizes.append(sum(file.stat().st_size for file in uploads)))
    plugin.run_nodebake(channel, ["./update.tar", "./blobs/digest"], has_download=False)
    assert sizes == [14, 14, 0, 0]
    assert other_file.read_text() == "content"


@pytest.mark.parametrize("is_rollback", [False, True])
def test_a_rollout_ends_with_the_agents_exit_code(is_rollback: bool) -> None:
    finished = replace(RUNNING, state=RolloutState.FINISHED, is_rollback=is_rollback)
    for state in set(RolloutState) - {RolloutState.OFFERED}:
        for phase in Phase:
            rollout = replace(finished, state=state, counts={phase: 1})
            assert follow(rollout, finished) == (0 if rollout.is_running or progress._has_succeeded(rollout) else 1)
    assert follow(replace(finished, state=RolloutState.PAUSED, assignments={"a": Assignment.ACTIVATE}), finished) == 0


@pytest.mark.parametrize("state", [RolloutState.FINISHED, RolloutState.PAUSED])
def test_a_rollback_ends_with_the_commands_that_restore_volumes(
    state: RolloutState, capsys: pytest.CaptureFixture[str]
) -> None:
    rollback = replace(RUNNING, is_rollback=True, advice="stop\nrestore")
    follow(rollback, replace(rollback, state=state))
    output = capsys.readouterr().out
    assert output.endswith("\nstop\nrestore\n") and output.count("restore") == 1


def test_an_aborted_rollback_is_not_another_rollout() -> None:
    rollback = replace(RUNNING, is_rollback=True)
    assert follow(rollback, replace(rollback, state=RolloutState.ABORTED)) == 1


def test_the_success_of_another_rollout_does_not_count() -> None:
    for other in (replace(RUNNING, is_rollback=True), replace(RUNNING, manifest="b", rounds=("b",))):
        with pytest.raises(plugin.PluginError, match="replaced"):
            follow(RUNNING, replace(other, state=RolloutState.FINISHED))


@pytest.mark.parametrize("refusals", [plugin.REFUSALS - 1, 3 * plugin.REFUSALS])
def test_only_lasting_refusals_ask_for_the_new_kubeconfig(
    refusals: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("time.sleep", Mock())
    data = {"rollout": json.dumps(RUNNING.document()), "message": "sudo nodebake update resume"}
    answers = [*[plugin.PluginError("Forbidden")] * refusals, {"data": data}]
    states = plugin.rollout_states(Mock(get=Mock(side_effect=answers * 2)))
    for _ in range(2):
        assert next(states)[1] == "kubectl nodebake update resume"
        assert capsys.readouterr().err.count("waiting for access") == (refusals >= plugin.REFUSALS)


def test_a_credential_helper_may_prompt_again_during_a_rollout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.sleep", Mock())
    errors = map(plugin.PluginError, ["connection refused", "getting credentials: exec: executable a failed"])
    data = {"rollout": json.dumps(RUNNING.document()), "message": ""}
    kubectl = Mock(get=Mock(side_effect=[*errors, {"data": data}]))
    next(plugin.rollout_states(kubectl))
    kubectl.log_in.assert_called_once()


@pytest.mark.parametrize(("end", "code", "has_hint"), [(b"nodebake", 0, True), (b"rm", 0, False), (b"", 1, True)])
def test_a_remedy_with_sudo_gets_a_hint(
    end: bytes, code: int, has_hint: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    frames = [(plugin.Frame.TEXT, text) for text in (b"sudo ", end, b"\n", b"more")]
    plugin.receive_result(Mock(receive=Mock(side_effect=[*frames, (plugin.Frame.EXIT, bytes([code]))])), None)
    assert ("--node NAME" in capsys.readouterr().err) == has_hint


def test_uploads_show_the_time_left_and_rollouts_count_the_machines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(plugin, "time", Mock(monotonic=itertools.count(step=70).__next__))
    first = replace(RUNNING, rounds=("a", "b"), counts={Phase.READY: 2})
    follow(first, replace(first, counts={Phase.READY: 1, Phase.DONE: 1}, message="next"))
    assert "next (machine updates to go: 3)\n" in capsys.readouterr().out

    (tmp_path / "bundle").write_bytes(bytes(3 * plugin.CHUNK_BYTES))
    plugin.Request(plugin.parse(["update", str(tmp_path / "bundle")])).send(Mock())
    assert re.search(r"66% of 3.1 MB, about .* left\n.*100% of 3.1 MB\n", capsys.readouterr().err)


def test_a_command_at_its_prompt_gets_the_signal_before_the_end_of_input(monkeypatch: pytest.MonkeyPatch) -> None:
    """The end of input starts the withdrawal of a plan, which a signal would interrupt."""
    process = Mock(returncode=1, **{"stdout.read1.return_value": b""})
    monkeypatch.setattr(plugin, "subprocess", Mock(Popen=lambda *_, **__: process))
    monkeypatch.setattr(plugin, "threading", Mock(Thread=lambda target: Mock(start=target)))
    monkeypatch.setattr("sys.stdin", Mock())
    plugin.run_nodebake(Mock(receive=Mock(side_effect=ConnectionError)), [], has_download=False)
    assert process.mock_calls[:2] == [call.terminate(), call.stdin.close()]


def test_a_read_error_names_the_file() -> None:
    with pytest.raises(OSError, match="Input/output error: '/proc/self/mem'"):
        next(plugin.chunks(Path("/proc/self/mem")))


@pytest.mark.parametrize("words", ["retire", "status --token=x", "status --output x", "backup --output /etc/passwd"])
def test_bad_arguments_are_refused_on_the_workstation(words: str) -> None:
    with pytest.raises((SystemExit, plugin.PluginError)):
        plugin.Request(plugin.parse(words.split()))


@pytest.mark.parametrize(("current", "expected"), [("b", ["b", "a"]), ("token-a", []), ("", [])])
def test_no_context_of_another_cluster_or_user_is_tried(current: str, expected: list[str]) -> None:
    contexts = {
        "a": {"cluster": "site", "user": "alice"},
        "b": {"cluster": "site", "user": "alice"},
        "other-ca": {"cluster": "other", "user": "alice"},
        "other-user": {"cluster": "site", "user": "bob"},
        "token-a": {"cluster": "site", "user": "token"},
        "token-b": {"cluster": "site", "user": "token"},
    }
    users = [{"name": name, "user": {"client-certificate-data": name}} for name in ("alice", "bob")]
    config = {
        "current-context": current,
        "contexts": [{"name": name, "context": context} for name, context in contexts.items()],
        "clusters": [{"name": name, "cluster": {"certificate-authority-data": name}} for name in ("site", "other")],
        "users": [*users, {"name": "token", "user": {"token": "shared"}}],
    }
    assert plugin.cluster_contexts(config) == expected


def test_a_rollback_gives_up_if_the_rollout_cannot_be_paused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.sleep", Mock())
    monkeypatch.setattr(plugin, "run_command", Mock(return_value=1))
    config_map = {"data": {"rollout": json.dumps(RUNNING.document()), "message": ""}}
    with pytest.raises(plugin.PluginError, match="cannot pause the rollout"):
        plugin.halt(Mock(get=Mock(return_value=config_map)), None)


@pytest.mark.parametrize("is_rollback", [False, True])
@pytest.mark.parametrize("rounds", [("a",), ("trust", "use", "a")])
def test_a_finished_rotation_names_the_everyday_kubeconfig(
    rounds: tuple[str, ...], is_rollback: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    follow(replace(RUNNING, state=RolloutState.FINISHED, rounds=rounds, is_rollback=is_rollback))
    assert ("change to NAME.conf" in capsys.readouterr().out) == (len(rounds) > 1)


def test_windows_gets_an_error_and_no_traceback(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delattr(signal, "SIGHUP")
    assert plugin.main() == 1
    assert "cannot run on Windows" in capsys.readouterr().err


def test_a_missing_signer_is_named_and_leaves_no_request(monkeypatch: pytest.MonkeyPatch) -> None:
    kubectl = Mock(get=Mock(return_value={"status": {}}))
    monkeypatch.setattr(plugin, "SIGNING_S", -1)
    with pytest.raises(plugin.PluginError, match="check kube-controller-manager"):
        plugin.sign(kubectl, b"request")
    assert kubectl.run.call_args.args[1] == "delete"
