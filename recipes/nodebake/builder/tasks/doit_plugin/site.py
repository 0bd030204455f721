"""The two functions that a site's files call. Operators have these names in their repositories: never rename them.

Both are entry points of the main program, which they load by name. Every doit project in the same environment imports
this module through new.py, so importing it must not import the rest of Nodebake.
"""

import atexit
import gc
import os
import sys
from importlib import import_module
from typing import Any, NoReturn

from doit import loader

_PROGRAM = "nodebake.builder.commands.cli"


def main() -> NoReturn:
    """Run Nodebake's main program, and exit.

    A folder's configuration names this function as doit's task loader. doit has no plugin for its main program, and
    the loader is the only plugin that doit calls before it answers --help and --version.
    """
    # Modules, machines and tasks live until the process ends, so garbage collection would scan thousands of them and
    # free nothing. gc.freeze() also keeps them out of the last collection, which Python runs at exit.
    gc.set_threshold(100_000)
    atexit.register(gc.freeze)
    # Most commands use only a part of the builder and its libraries, so the builder's imports wait for their first use.
    sys.set_lazy_imports_filter(lambda importer, *_: (importer or "").startswith("nodebake.builder."))
    sys.set_lazy_imports("all")
    sys.exit(import_module(_PROGRAM).main(sys.argv[1:]))


def load_graph(**defaults: str) -> dict[str, Any]:
    """Return the tasks for the site in the working directory.

    Args:
        defaults: Values of NAME=VALUE arguments that the command line does not have, such as cluster="fra1.yaml".
    """
    ensure_main()
    return dict(import_module(_PROGRAM).load_site(defaults))


def ensure_main() -> None:
    """Start again with Nodebake's main program, if doit's own is loading dodo.py.

    That happens with `doit -f FOLDER/dodo.py`, because doit reads its configuration only in the working directory.
    """
    if loader.initial_workdir is not None:
        os.chdir(loader.initial_workdir)
        loader.initial_workdir = None
        main()
