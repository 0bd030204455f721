"""Check the kernel modules of extra packages, and put back the modules that the image normally leaves out."""

import re
from collections.abc import Iterable
from pathlib import Path

from nodebake.builder.artifacts.operating_system import tree
from nodebake.builder.model.files import File
from nodebake.builder.sources.debian.tools import Tools

FILE = re.compile(r"lib/modules/.*\.ko(\.\w+)?$")  # elsewhere, .ko also stands for Korean


def name_of(path: str | Path) -> str:
    """Return the name of a module or of its file. To modprobe, "-" and "_" are the same."""
    return Path(path).name.partition(".")[0].replace("-", "_")


def complete(root: Path, left_out: Path, requested: Iterable[str], added: dict[Path, str], tools: Tools) -> None:
    """Copy the requested modules from the folder left_out into root, with all that they and the added modules need.

    Args:
        added: File below root -> the extra package that it comes from.

    Raises:
        UnusablePackage: An added module does not suit the kernel.
    """
    folder = root / tree.modules_folder(left_out).relative_to(left_out)
    files = {name_of(path): path for path in (*left_out.rglob("*.ko.xz"), *folder.rglob("*.ko.xz"), *added)}
    known = {*files, *map(name_of, (folder / "modules.builtin").read_text().split())}
    kernel = _field(next(left_out.rglob("*.ko.xz")), "vermagic", tools)
    for path, package in added.items():
        reason = ""
        if (built_for := _field(path, "vermagic", tools)) != kernel:
            reason = f'was built for "{" ".join(built_for) or "no known kernel"}", not for "{" ".join(kernel)}"'
        elif not path.is_relative_to(folder):
            reason = f"is not in /lib/modules/{folder.name}, where modprobe looks"
        elif missing := sorted(set(map(name_of, _field(path, "depends", tools))) - known):
            reason = f"needs {', '.join(missing)}, which neither the kernel nor an extra package has"
        if reason:
            remedy = f"add packages with complete modules for {folder.name}. Each new kernel release needs new modules"
            raise tree.UnusablePackage(package, f"its module {path.name} {reason}", remedy)
    pending = [*requested, *map(name_of, added)]
    while pending:
        if file := files.pop(name_of(pending.pop()), None):
            pending += [*_field(file, "depends", tools), *_field(file, "softdep", tools)]
            if file.is_relative_to(left_out):
                tree.write(root, File(str(file.relative_to(left_out)), source=file))


def _field(module: Path, name: str, tools: Tools) -> list[str]:
    """Return the words in a field of a module. A file that kmod cannot read has none."""
    return tools.call("usr/sbin/modinfo", "--field", name, module).stdout.replace(",", " ").split()
