"""The two functions that a site's files call. Operators have these names in their repositories: never rename them."""

from __future__ import annotations

import importlib.util
import sys
from typing import Any, NoReturn

from doit import doit_cmd

from nodebake.builder.site.shared_cache import link_shared_cache
from nodebake.builder.tasks.doit_plugin.main import Main, ensure_main
from nodebake.builder.util.installation import PROJECT


def main() -> NoReturn:
    """Run Nodebake's main program, and exit.

    A folder's configuration names this function as doit's task loader. doit has no plugin for its main program, and
    the loader is the only plugin that doit calls before it answers --help and --version.
    """
    sys.exit(Main().run(sys.argv[1:]))


def load_graph(**defaults: str) -> dict[str, Any]:
    """Load Nodebake's own dodo.py for the site in the working directory. Return the names that doit looks for.

    Args:
        defaults: Values of NAME=VALUE arguments that the command line does not have, such as cluster="fra1.yaml".

    Raises:
        BakeError: If an argument or the cluster file is invalid, or if the download cache cannot be created.
    """
    ensure_main()
    for name, value in defaults.items():
        doit_cmd.set_var(name, doit_cmd.get_var(name, str(value)))
    link_shared_cache()
    spec = importlib.util.spec_from_file_location("nodebake_dodo", PROJECT / "dodo.py")
    assert spec and spec.loader  # noqa: S101 - a file that ends in .py always has both
    graph = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(graph)
    return {name: value for name, value in vars(graph).items() if name.startswith(("task_", "DOIT_CONFIG", "build"))}
