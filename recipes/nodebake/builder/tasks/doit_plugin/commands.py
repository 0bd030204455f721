"""The commands of `doit` that run no tasks, such as `doit info` and `doit clean`."""

from __future__ import annotations

import json
import shutil
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from enum import IntEnum
from typing import Any

from doit.cmd_base import DoitCmdBase
from doit.cmd_clean import Clean as DoitClean
from doit.exceptions import InvalidCommand

from nodebake.builder.commands import export, main, outdated
from nodebake.builder.commands.result import Result, error_document, single_errors
from nodebake.builder.site.context import Build
from nodebake.builder.site.paths import BUILD
from nodebake.builder.tasks.doit_plugin.errors import without_traceback
from nodebake.builder.util.errors import BakeError, BakeErrors
from nodebake.builder.util.locks import locked

_JSON = {"name": "as_json", "long": "json", "type": bool, "default": False, "help": "print one JSON object"}
_EXIT_CODE = {
    "name": "exit_code",
    "long": "exit-code",
    "type": bool,
    "default": False,
    "help": "exit with 1 if a machine changes",
}


class _ExitCode(IntEnum):
    """The exit codes of commands that end without an error. For an error, doit exits with 3."""

    SUCCESS = 0
    DIFFERENCES = 1


def build_lock() -> AbstractContextManager[object]:
    """Return the lock that admits one build or command at a time to the build folder."""
    return locked(BUILD / ".lock", waiting=_report_waiting)


class Clean(DoitClean):  # type: ignore[misc]
    """`doit clean`. Wait for a running build first. The secret store and the cache are not targets, so they stay."""

    doc_purpose = "remove what was built, but never the secret store or the download cache"
    doc_description = None

    def execute(self, params: Any, args: list[str]) -> Any:
        with without_traceback():
            self.loader.enter_folder(params)
        if not args:  # clean every task, also those that `doit` without arguments does not run
            params["cleanall"] = True
        with without_traceback(), build_lock():
            result = super().execute(params, args)
            targets = {target for task in self.task_list for target in task.targets}
            artifacts = [] if args else self.loader.namespace["build"].paths.artifacts
            for path in [path for path in artifacts if str(path) not in targets]:
                self.outstream.write(f"file of an earlier build - removing '{path}'\n")
                if params["dryrun"]:
                    continue
                if path.is_dir():
                    shutil.rmtree(path)
                else:
                    path.unlink()
            return result

    def clean_tasks(self, tasks: Any, dryrun: bool, cleanforget: bool) -> None:
        self.loader.namespace["build"].ownership.check()
        super().clean_tasks(tasks, dryrun, cleanforget)


def _report_waiting() -> None:
    print("Another build is running in this directory. Waiting for it to finish.", file=sys.stderr, flush=True)


class Command(DoitCmdBase):  # type: ignore[misc]
    """A command that runs no tasks.

    Attributes:
        implementation: Called with the build and the words after the command's name.
    """

    doc_description = None
    execute_tasks = False
    implementation: Callable[[Build, Sequence[str]], Result | None]

    def _execute(self, pos_args: list[str]) -> int:
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # `doit info | head` must not end with a traceback
        with without_traceback():
            return self._report(self.implementation(self.loader.namespace["build"], pos_args))

    def _report(self, result: Any) -> int:
        """Print what the implementation has returned, and return the exit code. Most commands return nothing."""
        return _ExitCode.SUCCESS


class _JsonCommand(Command):
    """A command with the option --json. It then prints one JSON object, also if it fails."""

    cmd_options: tuple[dict[str, Any], ...] = (_JSON,)

    def parse_execute(self, in_args: list[str]) -> Any:
        flags = {f"--{option['long']}" for option in self.cmd_options}
        # doit takes every word after the first name for a name, as in `doit info worker-1 --json`.
        return super().parse_execute(sorted(in_args, key=lambda word: word not in flags))

    def execute(self, params: Any, args: list[str]) -> Any:
        self._params = params
        self._document: dict[str, object] = {}
        errors: Sequence[BakeError] = ()
        try:
            return super().execute(params, args)
        except InvalidCommand as error:  # also from loading the cluster file
            cause = error.__cause__
            errors = single_errors(cause if isinstance(cause, BakeError) else BakeError(str(error)))
            raise
        finally:
            if params["as_json"] and (self._document or errors):
                print(json.dumps({**self._document, "errors": list(map(error_document, errors))}, indent=1))

    def _report(self, result: Result) -> int:
        self._document = dict(result.document)
        if not self._params["as_json"]:
            print(result.text, flush=True)
        if result.errors:
            raise BakeErrors(list(result.errors))
        is_different = self._params.get("exit_code") and result.document["changed"]
        return _ExitCode.DIFFERENCES if is_different else _ExitCode.SUCCESS


class Validate(_JsonCommand):
    """`doit validate`: find the mistakes that a build would find in the operator's files, as far as it can offline."""

    doc_purpose = "check the cluster file and the files that it names, without secrets and without the network"
    doc_usage = "[--json]"
    implementation = staticmethod(main.validate)


class Info(_JsonCommand):
    """`doit info [NODE]`: show the contents, sources and expiry dates of the cluster or of one machine's artifact."""

    doc_purpose = "show the cluster or one machine: contents, sources and expiry dates"
    doc_usage = "[--json] [NODE]"
    implementation = staticmethod(main.info)


class Outdated(_JsonCommand):
    """`doit outdated`: ask the sources of the cluster's software for newer versions."""

    doc_purpose = "list newer patch releases of the components, and Debian's pending security fixes"
    doc_usage = "[--json]"
    implementation = staticmethod(outdated.outdated)


class _ExclusiveCommand(Command):
    """A command that waits for a running build, and keeps other builds waiting."""

    def _execute(self, pos_args: list[str]) -> int:
        with without_traceback(), build_lock():
            return super()._execute(pos_args)


class Export(_ExclusiveCommand):
    """`doit export`: write the file from which a host without a network builds."""

    doc_purpose = "write the lock file, all downloads and Nodebake into one file, for a build host in the air gap"
    doc_usage = ""
    implementation = staticmethod(export.write_export)


class Import(_ExclusiveCommand):
    """`doit import FILE SHA256`: fill the cache and the lock file from an export."""

    doc_purpose = "verify the file from doit export, and build only from its contents from now on"
    doc_usage = "FILE SHA256"
    implementation = staticmethod(export.import_export)


class Rekey(_ExclusiveCommand):
    """`doit rekey NODE ...`: generate new keys, tokens and dates in the secret store, for the next build."""

    doc_purpose = "generate new keys, tokens and dates for machines, administrators or the whole cluster"
    doc_usage = "NODE|ADMIN.conf|ca|service-account|encryption ..."
    implementation = staticmethod(main.rekey)


class Encrypt(_ExclusiveCommand):
    """`doit encrypt [RECIPIENT ...]`: encrypt the secret store into one file with age."""

    doc_purpose = "encrypt the secret store with a passphrase, with key=FILE, or for age recipients"
    doc_usage = "[RECIPIENT ...]"
    implementation = staticmethod(main.encrypt)


class Decrypt(_ExclusiveCommand):
    """`doit decrypt`: write the plain files of the secret store again."""

    doc_purpose = "decrypt the secret store into plaintext files"
    doc_usage = ""
    implementation = staticmethod(main.decrypt)


class Reveal(Command):
    """`doit reveal NODE|FILE`: print a secret that an operator has to type at a machine's console."""

    doc_purpose = "print the passphrase of a machine's ISO, or the recovery key of a disk from its recovery-key.age"
    doc_usage = "NODE|FILE"
    implementation = staticmethod(main.reveal)


class Diff(_JsonCommand, _ExclusiveCommand):
    """`doit diff [FILE]`: show what an update would change."""

    doc_purpose = "show what would change on the machines since the last build, or since another cluster file"
    doc_usage = "[--json] [--exit-code] [FILE]"
    cmd_options = (_JSON, _EXIT_CODE)
    implementation = staticmethod(main.diff)


class Verify(_ExclusiveCommand):
    """`doit verify FILE ...`: check that artifacts are unchanged and belong to this cluster."""

    doc_purpose = "check that artifacts are unchanged and belong to this cluster"
    doc_usage = "FILE ..."
    implementation = staticmethod(main.verify)
