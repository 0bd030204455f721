"""The table of doit's commands and options. Parsing, help, completion and the reference all read this table."""

import ast
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from nodebake.builder.commands import export, graph, lab, main, new, outdated, rehearse
from nodebake.builder.commands.arguments import argument, command_line
from nodebake.builder.commands.graph import with_build, with_each_site, with_lock
from nodebake.builder.commands.parser import Command, Option, assigned_name, suggest
from nodebake.builder.commands.reveal import reveal
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.installation import PROJECT, with_installed_paths
from nodebake.protocol.tables import table

# Every command except `new` accepts all of these, so that a script can pass the same arguments to each command.
ARGUMENTS = (
    Option(
        "cluster",
        "FILE",
        "the cluster file, or a directory with those of many sites. "
        "Default: the site's, or the sample in Nodebake's checkout",
    ),
    Option("secrets", "DIR", "the secret store, if it is not next to the cluster file"),
    Option("key", "FILE", "the key or passphrase of the secret store, if the site key is not in your data directory"),
    Option("source", "release|modules", "download the components, or build them from Go modules"),
    Option(
        "mirror", "URL-or-DIR", "one file tree in place of all hosts: `https://HOST/PATH` becomes `MIRROR/HOST/PATH`"
    ),
    Option("images", "DIR", "for `doit lab` and `doit rehearse`: a directory with more image archives for all nodes"),
    Option(
        "include", "all", "for `doit update`: also include the software and key rotations that machines should have"
    ),
    Option(
        "os",
        "current|locked",
        "with or without Debian's updates. Default: `downloads.debianVersions` for `doit update` and `doit export` "
        "on a connected host, otherwise `locked`",
    ),
    Option("accept", "KEY[,KEY]", "override a failed check. The check's error names the key"),
    Option("round", "0|1|2", "build artifacts for a cluster that has not finished replacing its keys"),
    Option("receipts", "DIR", "the directory with the sites' receipts, such as the media. Default: `build/updates`"),
    Option("since", "N", "in place of a receipt: the cluster has finished generation N. The history keeps N"),
    Option("after", "N-ID", "continue from this installed generation, whose history is lost"),
    Option("file", "FILE", "the dodo.py of a site in another directory", ["-f"]),
)


def _arguments(*names: str) -> list[Option]:
    return [option for option in ARGUMENTS if option.name in names]


_JSON = Option("json", "", "print one JSON object")
_SITE = _arguments("cluster", "secrets", "key")  # the secret store may have files that the cluster file names
_STORE = [*_SITE, *_arguments("accept")]
_BUILD = [*_STORE, *_arguments("source", "mirror", "os", "since", "after")]
_TASK_OPTIONS = {
    "node": [*_BUILD, *_arguments("round")],
    "update": [*_arguments("include", "receipts"), *_BUILD],
    "lab": [*_arguments("images"), *_BUILD],
    "lab:down": _SITE,
}


def _print_help(topic: str | None) -> None:
    topics = tasks() | COMMANDS
    if topic is None:
        print(_overview())
    elif command := topics.get(topic) or topics.get(topic.partition(":")[0]):
        command.parser().print_help()
    else:
        raise BakeError(f"cannot show help: {topic} is unknown", remedy=f"{suggest(topic, topics)}See doit help")


def _print_completion(shell: str) -> None:
    Option("shell", "bash|zsh", "").check(shell)
    print(Path(__file__).with_name(f"completion.{shell}").read_text(), end="")


_ROWS: Sequence[Command] = (
    Command(
        "new",
        lambda folder: print(new.create_site(Path(folder), command_line.options)),
        "create a site directory, with a Nodebake cluster file",
        "Without `subnet=`, the command asks for all missing values.",
        operands={"DIR": None},
        options=[Option(setting.name, setting.placeholder, setting.help) for setting in new.SETTINGS],
    ),
    Command(
        "run",
        lambda names: graph.run(names, COMMANDS),
        "run tasks. The word `run` can be omitted",
        "Without a task, build all machines, the administrators' files and the report.",
        operands={"TASK": "*"},
        options=[
            Option("always-execute", "", "also run the tasks that are up to date", ["-a"]),
            Option("continue", "", "after a failure, run the tasks that do not depend on it", ["-c"]),
            *ARGUMENTS,
        ],
    ),
    Command(
        "list",
        graph.list_tasks,
        "list the tasks",
        operands={"TASK": "*"},
        options=[
            Option("all", "", "also list subtasks, such as `node:worker-1`"),
            Option("quiet", "", "print only the names", ["-q"]),
            *_SITE,
        ],
    ),
    Command(
        "validate",
        with_each_site(main.validate),
        "check the cluster file and the files that it names, without secrets and without the network",
        options=[
            _JSON,
            Option("fetch", "", "first download and lock the binaries and charts that the checks need"),
            *_SITE,
            *_arguments("source", "mirror"),
        ],
    ),
    Command(
        "rehearse",
        with_build(rehearse.rehearse),
        "run the installation, the update and its rollback offline in a small temporary lab (root)",
        "Each MANIFEST is a file or directory with objects for the rehearsal only. Its Jobs run after each step. "
        + rehearse.CAUTION,
        operands={"MANIFEST": "*"},
        options=[
            _JSON,
            Option(
                "from",
                "REVISION-or-DIR",
                "the earlier state of the site directory. Default: the starting generation in Git",
            ),
            Option("seed", "MANIFEST", "a file or directory with Jobs that create data before the update"),
            Option("timeout", "SECONDS", f"the limit of each wait. Default: {rehearse.TIMEOUT_S}"),
            *_SITE,
            *_arguments("images", "source", "mirror", "os", "receipts", "since", "accept"),
        ],
    ),
    Command(
        "lab:lose",
        with_build(lab.lose),
        "cut the power of machines in the running lab, and delete their disks (root)",
        "The backup disk stays.",
        operands={"NODE": "*"},
        options=[Option("all", "", "delete the disks of all machines"), *_SITE],
    ),
    Command(
        "lab:start",
        with_lock(partial(lab.change, "start")),
        "power on the machines that are off, or new in the cluster file, in the running lab (root)",
        "A machine without a disk gets an empty one, and installs itself from the ISO that was built last.",
        operands={"NODE": "*"},
        options=_SITE,
    ),
    Command(
        "lab:attach",
        with_build(partial(lab.change, "attach")),
        "mount a backup disk at the cluster file's backupTarget.path in the running lab (root)",
        options=_SITE,
    ),
    Command(
        "info",
        with_each_site(main.info),
        "show the cluster or one machine: contents, sources and expiry dates",
        "For a directory of sites, print one table of what is built and what is installed. That needs no key.",
        operands={"NODE": "*"},
        options=[_JSON, *_STORE, *_arguments("receipts")],
    ),
    Command(
        "diff",
        with_each_site(main.diff, takes_lock=True),
        "show what would change on the machines since the last build, or since another cluster file",
        operands={"FILE": "?"},
        options=[_JSON, Option("exit-code", "", "exit with 1 if a machine changes"), *_STORE],
    ),
    Command(
        "outdated",
        with_each_site(outdated.outdated),
        "list newer patch releases of the components, and Debian's pending security fixes",
        "The command needs the network, and does not change the lock file.",
        options=[_JSON, *_arguments("cluster", "mirror")],
    ),
    Command(
        "verify",
        with_lock(main.verify),
        "check that artifacts are unchanged and belong to this cluster",
        "A `FILE` can also be a directory, such as `build/<cluster>` or a copy of `build/updates`.",
        operands={"FILE": "+"},
        options=_STORE,
    ),
    Command(
        "export",
        with_lock(lambda build: export.write_export(build, argument("base"), command_line.sites), takes_sites=True),
        "write the lock file, all downloads and Nodebake into one file, for a build host in the air gap",
        options=[
            Option(
                "base", "SHA256", "leave out what a build host has after it has imported the export with this digest"
            ),
            *_SITE,
            *_arguments("source", "mirror", "os"),
        ],
    ),
    Command(
        "import",
        with_lock(export.import_export, takes_sites=True),
        "verify the file from doit export, and build only from its contents from now on",
        "FILE may be the first piece. SHA256 is the digest that `doit export` printed.",
        operands={"FILE": None, "SHA256": None},
        options=_STORE,
    ),
    Command(
        "rekey",
        with_lock(main.rekey),
        "generate new keys, tokens, passwords and dates for machines, administrators or the whole cluster",
        "A running cluster gets them with the next `doit update`. "
        "`NODE.iso` also replaces the key that opens bundles, so that machine first needs `nodebake apply`.",
        operands={"NODE|NODE.iso|ADMIN.conf|ca|service-account|encryption|backup-key|workers-key": "+"},
        options=_STORE,
    ),
    Command(
        "encrypt",
        with_lock(main.encrypt),
        "encrypt the secret store with a passphrase, with key=FILE, or for age recipients",
        "The named recipients replace the earlier ones, but the site key stays.",
        operands={"RECIPIENT": "*"},
        options=_STORE,
    ),
    Command("decrypt", with_lock(main.decrypt), "decrypt the secret store into plaintext files", options=_STORE),
    Command(
        "reveal",
        with_build(reveal),
        "print a console password, an ISO's passphrase or a disk's recovery key, or restore a secret file",
        "`NODE.console` prints root's password. So does `NODE`, unless that machine's ISO has a passphrase: "
        "then it prints the passphrase. `FILE` is a copy of a machine's recovery-key.age, "
        "or the path of a missing file that the secret store keeps.",
        operands={"NODE|NODE.console|FILE": None},
        options=_STORE,
    ),
    Command(
        "clean",
        graph.clean,
        "remove what was built, but never the secret store or a download",
        "Without a task, also remove the artifacts of earlier builds.",
        operands={"TASK": "*"},
        options=[
            Option("cache", "", "instead, remove the cached layers of earlier versions of your own images"),
            Option("dry-run", "", "only list the files", ["-n"]),
            *_SITE,
        ],
    ),
    Command(
        "completion",
        _print_completion,
        "print the shell completion script for tasks, arguments and machines",
        "To use it in this shell: `source <(doit completion bash)`",
        operands={"bash|zsh": None},
    ),
    Command(
        "help", _print_help, "show all commands, or the help for one command or task", operands={"COMMAND|TASK": "?"}
    ),
)
COMMANDS: dict[str, Command] = {command.name: command for command in _ROWS}


def tasks() -> dict[str, Command]:
    """Return a row for each public task. dodo.py is parsed and not run, so the help needs no valid cluster file."""
    rows = {}
    for function in ast.parse((PROJECT / "dodo.py").read_text()).body:
        if isinstance(function, ast.FunctionDef) and not function.name.removeprefix("task_").startswith("_"):
            name = function.name.removeprefix("task_").replace("_", ":")
            summary, _, details = (ast.get_docstring(function) or "").partition("\n\n")
            rows[name] = Command(name, COMMANDS["run"].run, summary, details, options=_TASK_OPTIONS.get(name, _BUILD))
    return rows


def find_name(words: Sequence[str]) -> int | None:
    """Return the index of the first word that is neither an option nor its value: the command or the first task."""
    flags = {flag for option in ARGUMENTS for flag in (*option.aliases, f"--{option.name}")}
    for index, (previous, word) in enumerate(zip(["doit", *words], words, strict=False)):
        if previous not in flags and not word.startswith("-") and not assigned_name(word):
            return index
    return None


def select(words: Sequence[str]) -> tuple[Command, list[str]]:
    """Return the command of a command line with all options that it accepts, and the other words."""
    rest = list(words)
    index = find_name(words)
    command = COMMANDS[rest.pop(index) if index is not None and words[index] in COMMANDS else "run"]
    shared = [option for option in ARGUMENTS if option not in command.options and command.name != "new"]
    return replace(command, options=[*command.options, *shared]), rest


def _overview() -> str:
    usage = [
        ("doit", "build all machines"),
        ("doit node:NAME", "build one machine"),
        ("doit update", "build the one file that updates a running cluster"),
    ]
    commands = [(f"doit {command.name}", command.summary) for command in _ROWS]
    arguments = [(f"{option.name}={option.value}", option.help) for option in ARGUMENTS]
    paragraphs = [
        "Nodebake builds one signed ISO per machine for an offline Kubernetes cluster.",
        f"Usage:\n{table(usage, indent=2)}",
        f"Commands (`doit help COMMAND` shows the usage):\n{table(commands, indent=2)}",
        f"Arguments, as NAME=VALUE or --NAME VALUE:\n{table(arguments, indent=2)}",
        with_installed_paths("Documentation: recipes/docs/README.md"),
    ]
    return "\n\n".join(paragraphs)
