"""doit's help, version and usage errors speak of Nodebake, in a site whose own cluster file is invalid.

The site has the dodo.py and the doit.cfg that operators have in their repositories, which must keep working.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from nodebake.builder.commands.new import create_site
from nodebake.protocol.versions import NODEBAKE_VERSION

# Start doit as its script does, once for each command line. One process saves the time for the imports.
PROGRAM = """\
import shlex, sys
from doit.__main__ import main
for line in sys.argv[1:]:
    sys.argv = ["doit", *shlex.split(line)]
    try:
        main()
    except SystemExit as end:
        print(f"exit code {end.code}", end="\\0", flush=True)
"""
DODO = """\
from nodebake.builder.tasks.doit_plugin.site import load_graph
globals().update(load_graph(cluster="fra1.yaml"))
"""
CONFIGURATION = """\
[GLOBAL]
loader = nodebake
[LOADER]
nodebake = nodebake.builder.tasks.doit_plugin.site:main
"""
HELP = ("help", "-h", "--help")
TASK_HELP = ("help update", "update --help", "--since 5 update -h")
COMMAND_HELP = ("help clean", "clean -h", "cluster=x.yaml clean --help")
WRONG_OPTIONS = ("--colour", "info --colour", "list -x", "list --status", "run -v")
EMPTY_ARGUMENT = "diff --exit-code ''"
WRONG_PATHS = ("validate cluster=missing/", "validate cluster=/dev/null/file")
BUILDS = ("schema --cluster valid.yaml", "clean cluster=valid.yaml schema")
OTHERS = ("--version", "new -h", "list", "list cluster=valid.yaml", "-f missing/dodo.py", EMPTY_ARGUMENT)


@pytest.fixture(scope="module")
def outputs(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Command line -> output, with the exit code as its last line."""
    site = tmp_path_factory.mktemp("site")
    create_site(site, {"name": "fra1", "subnet": "192.168.10.0/24", "interface": "eno1"})
    (site / "fra1.yaml").rename(site / "valid.yaml")
    (site / "fra1.yaml").write_text("")
    (site / "dodo.py").write_text(DODO)
    (site / "doit.cfg").write_text(CONFIGURATION)
    lines = [*BUILDS, *HELP, *TASK_HELP, *COMMAND_HELP, *WRONG_OPTIONS, *WRONG_PATHS, *OTHERS]
    done = subprocess.run(
        [sys.executable, "-u", "-c", PROGRAM, *lines],
        cwd=site,
        env={"XDG_CACHE_HOME": str(site / "cache"), "PYTHONPATH": str(Path(__file__).parents[3] / "recipes")},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    return dict(zip(lines, done.stdout.split("\0")[:-1], strict=True))


@pytest.mark.parametrize("line", HELP)
def test_the_help_names_commands_arguments_and_documents(outputs: dict[str, str], line: str) -> None:
    *lines, documents, exit_code = outputs[line].splitlines()
    assert lines[0].startswith("Nodebake builds")
    for name in ("doit new ", "doit rekey ", "cluster=FILE"):
        assert f"\n  {name}" in outputs[line]
    assert max(map(len, lines)) <= 80
    assert Path(documents.removeprefix("Documentation: ")).is_absolute()
    assert Path(documents.removeprefix("Documentation: ")).is_file()
    assert exit_code == "exit code 0"


@pytest.mark.parametrize("line", COMMAND_HELP)
def test_the_help_of_a_command_has_only_its_own_options(outputs: dict[str, str], line: str) -> None:
    assert outputs[line].startswith("usage: doit clean [TASK ...] [OPTION ...]\n\nRemove what was built")
    assert "--dry-run" in outputs[line]
    assert "--since" not in outputs[line]


def test_the_help_of_new_has_its_arguments(outputs: dict[str, str]) -> None:
    assert "--subnet CIDR" in outputs["new -h"]


def test_the_version_is_nodebakes(outputs: dict[str, str]) -> None:
    assert outputs["--version"].startswith(f"Nodebake {NODEBAKE_VERSION} (Kubernetes v1.")


@pytest.mark.parametrize("line", WRONG_OPTIONS)
def test_a_wrong_option_is_named(outputs: dict[str, str], line: str) -> None:
    assert outputs[line].startswith(f"ERROR: cannot read the command line: unrecognized arguments: {line.split()[-1]}")
    assert outputs[line].endswith("--help\nexit code 3")


@pytest.mark.parametrize("line", TASK_HELP)
def test_the_help_of_a_task_has_its_purpose_and_its_options(outputs: dict[str, str], line: str) -> None:
    for part in ("usage: doit update", "doit diff", "--since N", "--include all", "exit code 0"):
        assert part in outputs[line]
    assert "--images" not in outputs[line]


def test_the_files_of_the_first_release_run_and_clean_a_task(outputs: dict[str, str]) -> None:
    built, cleaned = (outputs[line] for line in BUILDS)
    assert built == "schema\nexit code 0"
    assert cleaned.startswith("schema - removing file")


def test_other_commands_read_the_sites_cluster_file(outputs: dict[str, str]) -> None:
    assert outputs["list"].startswith("ERROR: fra1.yaml:1:1: the file is empty")


def test_a_missing_dodo_file_is_reported_with_the_way_to_a_site(outputs: dict[str, str]) -> None:
    assert outputs["-f missing/dodo.py"].endswith("doit new DIR\nexit code 3")


def test_an_empty_argument_does_not_get_the_exit_code_for_differences(outputs: dict[str, str]) -> None:
    assert outputs[EMPTY_ARGUMENT].startswith("ERROR: cannot read the command line: an argument is empty")
    assert outputs[EMPTY_ARGUMENT].endswith("exit code 3")


@pytest.mark.parametrize("line", WRONG_PATHS)
def test_a_wrong_path_of_the_cluster_file_gives_no_traceback(outputs: dict[str, str], line: str) -> None:
    assert outputs[line].startswith(f"ERROR: {Path(line.partition('=')[2])}: cannot read")


def test_the_list_speaks_of_nodebake(outputs: dict[str, str]) -> None:
    assert outputs["list cluster=valid.yaml"].startswith("Nodebake's tasks for the cluster fra1.")
    assert max(map(len, outputs["list cluster=valid.yaml"].splitlines())) <= 80
    assert outputs["list cluster=valid.yaml"].endswith("exit code 0")
