"""Commands for a directory of sites. integration/sites/test_many_sites.py builds their artifacts."""

import json
import os
import pty
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pyrage
import pytest

from nodebake.builder.commands.new import create_site
from nodebake.builder.commands.site_builds import OWN_TASKS, SHARED_TASKS
from nodebake.builder.util.workers import CORES
from tests.conftest import ROOT
from tests.support.sites import many_sites

Doit = Callable[..., subprocess.CompletedProcess[str]]


@pytest.fixture
def doit(tmp_path: Path) -> Doit:
    """Run doit in a repository with three sites, whose dodo.py names their directory."""
    create_site(tmp_path, {"name": "fra1", "subnet": "192.168.10.0/24"})
    dodo = tmp_path / "dodo.py"
    dodo.write_text(dodo.read_text().replace("fra1.yaml", "sites"))
    many_sites.write(tmp_path, ams1="", fra1="", lon1="")
    environment = {**os.environ, "XDG_CACHE_HOME": str(tmp_path / "cache")}

    def run(*words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "doit", *words, "source=modules"]
        done = subprocess.run(command, cwd=tmp_path, env=environment, input=stdin, capture_output=True, text=True)
        assert "Traceback" not in done.stderr, done.stderr
        return done

    return run


def results(output: str) -> list[str]:
    """Return the first two columns of the table at the end of the output."""
    return [" ".join(line.split()[:2]) for line in output.splitlines()[-4:]]


@pytest.mark.slow
def test_a_failure_stops_the_other_sites_unless_the_command_continues(doit: Doit, tmp_path: Path) -> None:
    (tmp_path / "sites/fra1.id").write_text("its keys are missing")
    done = doit("admin")
    assert done.returncode and results(done.stdout) == ["SITE RESULT", "ams1 built", "fra1 failed", "lon1 not"]
    assert not (tmp_path / "sites/lon1.id").exists()
    done = doit("admin", "--continue")
    assert done.returncode and results(done.stdout) == ["SITE RESULT", "ams1 built", "fra1 failed", "lon1 built"]
    assert (tmp_path / "sites/ams1.id").read_text() != (tmp_path / "sites/lon1.id").read_text()


@pytest.mark.slow
def test_a_key_in_a_pipe_opens_all_stores(doit: Doit, tmp_path: Path) -> None:
    (tmp_path / "sites/lon1.yaml").unlink()
    key = f"{pyrage.x25519.Identity.generate()}\n"
    for name in ("ams1", "fra1"):
        assert doit("encrypt", f"cluster=sites/{name}.yaml", "key=/dev/stdin", stdin=key).returncode == 0
    done = doit("admin", "key=/dev/stdin", stdin=key)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    "line", ["update since=1", "accept=history", "rekey ca", "clean", "lab:down", "info a", "diff a"]
)
def test_what_concerns_one_cluster_needs_its_file(doit: Doit, line: str) -> None:
    done = doit(*line.split())
    assert done.returncode == 3 and "-> name one site, as in cluster=sites/ams1.yaml" in done.stderr


def test_a_mistake_in_the_base_is_reported_once_and_nothing_is_built(doit: Doit, tmp_path: Path) -> None:
    many_sites.write(tmp_path, "kubelet: {maxPods: 900}", ams1="kubelet: {maxPods: 90}")
    done = doit()
    assert [line.partition(" a node")[0] for line in done.stderr.splitlines() if line.startswith("ERROR")] == [
        "ERROR: base.yaml:3:20:",
        "ERROR: cannot use the base file for these sites: fra1.yaml, lon1.yaml",
    ]
    assert "override it in the files of these sites" in done.stderr
    assert not list(tmp_path.glob("sites/*.id"))


@pytest.mark.slow
def test_a_copy_with_the_same_name_is_named_and_its_remedy_works(doit: Doit, tmp_path: Path) -> None:
    assert doit("admin", "cluster=sites/fra1.yaml").returncode == 0
    copy = Path(shutil.copy(tmp_path / "sites/fra1.yaml", tmp_path / "sites/ber1.yaml"))
    assert doit("admin").stderr.endswith(
        "sites/ber1.yaml:2:7: cannot use the name fra1: fra1.yaml has the same name\n  -> change name in ber1.yaml\n"
    )
    copy.write_text(copy.read_text().replace("fra1", "ber1"))
    assert doit("admin").returncode == 0


@pytest.mark.slow
def test_a_site_with_another_lock_file_is_refused(doit: Doit, tmp_path: Path) -> None:
    shutil.copy(tmp_path / "fra1.yaml", tmp_path / "sites")
    assert "sites/fra1.yaml:5:1: cannot use this file as a site" in doit("validate").stderr
    shutil.copy(tmp_path / "base.yaml", tmp_path / "sites/.other.yaml")
    site = many_sites.SITE.format(name="fra1", number=2)
    (tmp_path / "sites/fra1.yaml").write_text(site.replace("../base", ".other"))
    assert "sites/fra1.yaml:1:7: cannot build this site with the others" in doit("validate").stderr
    assert "cannot find a site" in doit("cluster=build").stderr


def test_validate_checks_each_site(doit: Doit, tmp_path: Path) -> None:
    many_sites.write(tmp_path, fra1="extraObjects: [../object.yaml]")
    (tmp_path / "object.yaml").write_text("kind: [")
    done = doit("validate", "--json")
    document = json.loads(done.stdout)
    statuses = {name: {check["status"] for check in site["checks"]} for name, site in document["sites"].items()}
    assert done.returncode == 3 and statuses == {"ams1": {"passed"}, "fra1": {"passed", "failed"}, "lon1": {"passed"}}
    assert document["errors"][-1]["problem"].endswith("these sites: fra1")


@pytest.mark.parametrize("text", [many_sites.BASE, "replicas: 2\nimage: a"])
def test_a_file_that_is_not_a_site_gets_one_error(doit: Doit, tmp_path: Path, text: str) -> None:
    (tmp_path / "sites/shared.yaml").write_text(text)
    problem, remedy = doit("admin").stderr.splitlines()
    assert problem.startswith("ERROR: sites/shared.yaml:1:1: cannot use this file as a site")
    assert "out of this directory" in remedy


def test_a_site_in_a_yml_file_is_not_left_out(doit: Doit, tmp_path: Path) -> None:
    (tmp_path / "sites/lon1.yaml").rename(tmp_path / "sites/lon1.yml")
    assert results(doit("admin").stdout)[-1] == "lon1 built"


def test_the_original_of_a_complete_copy_is_not_told_to_replace_its_keys(doit: Doit, tmp_path: Path) -> None:
    for name in ("fra1", "ber1"):
        (tmp_path / f"sites/{name}.id").write_text("the same")
    shutil.copy(tmp_path / "sites/fra1.yaml", tmp_path / "sites/ber1.yaml")
    assert "-> change name in ber1.yaml" in doit("validate").stderr


def test_a_target_that_a_site_lacks_fails_only_that_site(doit: Doit, tmp_path: Path) -> None:
    done = doit(f"{tmp_path}/build/fra1/admin.conf", "--continue")
    assert done.returncode == 3 and "unknown task" in done.stderr
    assert results(done.stdout) == ["SITE RESULT", "ams1 failed", "fra1 built", "lon1 failed"]


def test_an_interrupted_command_ends_with_the_table(doit: Doit, tmp_path: Path) -> None:
    with (tmp_path / "dodo.py").open("a") as dodo:
        dodo.write('import signal\nif build.cluster.name == "fra1":\n    signal.raise_signal(signal.SIGTERM)\n')
    done = doit("admin", "--continue")
    assert done.returncode == 130
    assert results(done.stdout) == ["SITE RESULT", "ams1 built", "fra1 interrupted", "lon1 not"]


def before_admin_files(root: Path, statement: str) -> None:
    """Run a statement whenever the task admin starts for a site, whose name is in `name`."""
    with (root / "dodo.py").open("a") as dodo:
        dodo.write(f"""
import os, signal, time
from nodebake.builder.tasks.steps.admin import AdminFiles
AdminFiles.original = getattr(AdminFiles, "original", AdminFiles.run)
def run(step, key):
    name = step.build.cluster.name
    {statement}
    step.original(key)
AdminFiles.run = run
""")


@pytest.mark.slow
@pytest.mark.skipif(CORES == 1, reason="needs two cores")
def test_sites_run_at_the_same_time_and_their_output_stays_together(doit: Doit, tmp_path: Path) -> None:
    wait = 'while name == "fra1" and not os.path.exists("build/lon1/SHA256SUMS"): time.sleep(0.01)'
    before_admin_files(tmp_path, wait)
    done = doit("admin")
    assert done.returncode == 0 and results(done.stdout)[1:] == ["ams1 built", "fra1 built", "lon1 built"]
    blocks = re.findall(r"Site (\w+) .*, continued\n.*admin\n.* in build/(\w+)/SHA256SUMS", done.stdout)
    assert sorted(blocks) == [("fra1", "fra1"), ("lon1", "lon1")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "message"),
    [("os.kill(os.getpid(), signal.SIGKILL)", "built lon1 was killed"), ('os.mkdir("/dev/full/x")', "NotADirectory")],
)
def test_a_site_that_fails_in_its_own_process_fails_the_command(
    doit: Doit, tmp_path: Path, statement: str, message: str
) -> None:
    before_admin_files(tmp_path, f'if name == "lon1": {statement}')
    command = [sys.executable, "-m", "doit", "admin", "source=modules"]
    environment = {**os.environ, "XDG_CACHE_HOME": str(tmp_path / "cache")}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode and message in done.stderr
    assert results(done.stdout)[1:] == ["ams1 built", "fra1 built", "lon1 failed"]


@pytest.mark.slow
def test_an_interruption_reaches_the_process_of_a_site(doit: Doit, tmp_path: Path) -> None:
    before_admin_files(tmp_path, 'if name == "lon1": os.kill(os.getppid(), signal.SIGTERM); time.sleep(3600)')
    done = doit("admin")
    assert done.returncode == 130 and results(done.stdout)[-1] == "lon1 interrupted"


@pytest.mark.slow
def test_a_task_of_the_operator_runs_in_the_main_process(doit: Doit, tmp_path: Path) -> None:
    with (tmp_path / "dodo.py").open("a") as dodo:
        dodo.write('def task_ask():\n    return {"actions": [lambda: print("got", input())], "task_dep": ["admin"]}\n')
    assert re.findall("got (.)", doit("ask", stdin="a\nb\nc\n").stdout) == ["a", "b", "c"]


def test_each_task_is_shared_or_a_sites_own() -> None:
    names = set(re.findall(r"^def task_(\w+)", (ROOT / "dodo.py").read_text(), re.MULTILINE))
    assert names - {"lab", "lab_down"} == SHARED_TASKS ^ OWN_TASKS


@pytest.mark.slow
def test_a_later_site_asks_for_its_passphrase_on_the_terminal(doit: Doit, tmp_path: Path) -> None:
    assert doit("encrypt", "cluster=sites/fra1.yaml", "key=/dev/stdin", stdin="a long passphrase\n").returncode == 0
    pid, terminal = pty.fork()
    if pid == 0:
        os.chdir(tmp_path)
        os.execv(sys.executable, [sys.executable, "-m", "doit", "admin", "source=modules"])  # noqa: S606
    output = b""
    with os.fdopen(terminal, "r+b", buffering=0) as screen, suppress(OSError):
        while data := screen.read(4096):
            output += data
            if output.endswith(b".age: "):
                screen.write(b"a long passphrase\n")
    assert os.waitpid(pid, 0)[1] == 0 and output.count(b"Passphrase for") == 1, output.decode()


@pytest.mark.parametrize("command", ["info", "diff", "validate"])
def test_a_broken_site_does_not_hide_the_others(doit: Doit, tmp_path: Path, command: str) -> None:
    (tmp_path / "sites/fra1.yaml").write_text("base: ../base.yaml\nname: [")
    done = doit(command, "--json")
    sites = json.loads(done.stdout)["sites"]
    assert done.returncode == 3 and list(sites) == ["ams1", "fra1.yaml", "lon1"]
    assert "invalid YAML" in sites["fra1.yaml"]["errors"][0]["problem"]
