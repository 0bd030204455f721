"""Read what dpkg would do for an extra package besides unpacking it, and warn about the steps that the image skips.

The scripts are only searched for well-known commands. Their conditions are ignored, and nothing in them runs.
"""

import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from string import Template

from debian.debfile import DebFile

from nodebake.builder.artifacts.operating_system import modules
from nodebake.builder.model.files import Fetched
from nodebake.builder.model.machine import can_be_enabled
from nodebake.builder.util.progress import abbreviate
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning

_COMMAND = r"(?m)(?:^|&&|\|\||;|\bthen|\bif|!) ?(?:[/a-z]*bin/)?((?:{}) [^\n;|&]*)"
_SETUP = r"ch(?:own|grp|mod)|cp|install|ln|mkdir|setcap|ucf|usermod|dpkg-statoverride(?=.* --add)|\w+(?=.*> ?\"?/etc/)"
_COPY = r'ucf (?:-\S+ )*"?(/[^\s"]+)"? "?(/[^\s"]+)'
_PRIVILEGES = re.compile(r"setcap |dpkg-statoverride .* [246]\d{3} |ch(mod|own|grp) .*bin/")  # /usr is read-only
# The options of adduser and useradd with their values, and redirections
_WITH_VALUE = r"--(?:comment|gecos|groups|home|home-dir|ingroup|shell|[gu]id)[ =]|-[cdgGsu] "
_OPTIONS = rf""" (?:{_WITH_VALUE})(?:".*?"|'.*?'|\S+)| -\S+|\d?>.*"""
# Folders whose files do not work as on Debian -> why, and the remedy
_LIMITS = {
    ("/opt/", "/srv/", "/var/"): "Updates do not replace {}: delete changed files on the machines, and reboot",
    ("/etc/ld.so.conf.d/",): "The loader ignores {}: set LD_LIBRARY_PATH for the package's programs",
}


class ExtraPackage:
    """The files and installation scripts of a package. The constructor decompresses the whole package."""

    def __init__(self, deb: Fetched) -> None:
        self._deb = deb
        self._name = deb.origin.component
        self._files: list[str] = []
        self._owned: list[str] = []  # by another account than root
        self._units: set[str] = set()  # that can be enabled
        with deb.path.open("rb") as file:
            archive = DebFile(fileobj=file)
            scripts = archive.scripts()
            for member in (tar := archive.data.tgz()):
                path = Path("/", member.name)
                if member.uid or member.gid:
                    self._owned.append(str(path))
                if member.isfile() and (content := tar.extractfile(member)):
                    self._files.append(str(path))
                    if path.match("systemd/system/*") and "@." not in path.name and can_be_enabled(content.read()):
                        self._units.add(path.name)
        text = b"\n".join(scripts.get(name, b"") for name in ("preinst", "postinst")).decode(errors="replace")
        text = re.sub(r"(?s)# Automatically added by dh_apparmor.*?# End", "#", text)  # tree.check_profiles() does it
        # Join continued lines, drop comments, and end each word with a space.
        text = re.sub(r"(?m)^ ?#.*|$", " ", re.sub(r"(?:\\\n|[ \t])+", " ", text))
        variables = dict(re.findall(r"""(?m)^ ?(\w+)=["']?([\w/.${}-]+)["']? +$""", text))
        self._script = Template(Template(text).safe_substitute(variables)).safe_substitute(variables)

    def enabled_units(self) -> list[str]:
        """Return the units that the image enables. Without the package's accounts, they would fail."""
        return [] if self._accounts() else sorted(self._wanted_units() & self._helper_units("enable"))

    def warnings(self) -> Iterator[BakeWarning]:
        yield from self.setup_warning(self.enabled_units(), *self._skipped_steps(), *self._limits())
        if self._name == "lvm2":
            text = (
                "machines activate no volume group at boot, because it may belong to a tenant. For your own groups, "
                'add `activation { auto_activation_volume_list = ["NAME"] }` to /etc/lvm/lvmlocal.conf '
                "in operatingSystem.files"
            )
            yield BakeWarning(Kind.LVM_ACTIVATION, text)
        if names := list(map(modules.name_of, filter(modules.FILE.search, self._files))):
            text = (
                f"with Secure Boot and factory keys, the kernel rejects the modules of {self._name}: "
                f"{abbreviate(names)}. Turn off Secure Boot on the machines that need these modules"
            )
            yield BakeWarning(Kind.SECURE_BOOT_MODULES, text, self._name)

    def setup_warning(self, enabled: Iterable[str], *steps: str) -> Iterator[BakeWarning]:
        """Yield one warning about these skipped steps and the units that are not enabled, if there are any."""
        if disabled := sorted(self._wanted_units().difference(enabled)):
            steps += (f"Units that are not enabled: add {_quoted(disabled)} to operatingSystem.units",)
        if steps:
            text = f"the package {self._name} is unpacked without its installation scripts. {'. '.join(steps)}"
            yield BakeWarning(Kind.PACKAGE_SETUP, text, self._name)

    def _skipped_steps(self) -> Iterator[str]:
        copies = [f"C {target} - - - - {source}" for source, target in re.findall(_COPY, self._script)]
        for kind, lines, folder in (
            ("accounts", self._accounts(), "sysusers.d"),
            ("alternatives", self._alternatives(), "tmpfiles.d"),
            ("configuration files", copies, "tmpfiles.d"),
        ):
            if lines:
                yield f"Missing {kind}: add {_quoted(lines)} to /etc/{folder}/site.conf in operatingSystem.files"
        programs = [re.escape(Path(path).name) for path in self._files if "bin/" in path]
        commands = self._commands("|".join([_SETUP, *programs]))
        commands = [command for command in commands if not re.search(f"/etc/init.d/|/usr/share/doc/|{_COPY}", command)]
        if privileges := list(filter(_PRIVILEGES.match, commands)):
            yield f"Skipped privileges: {_quoted(privileges)}. Run that program with sudo"
        if others := [command for command in commands if command not in privileges]:
            yield f"Skipped commands: {_quoted(others)}. Run those that you need from a unit in operatingSystem.units"
        if self._deb.origin.source == "operator" and self._script.strip():
            yield f"Look for other steps: dpkg-deb --info {self._deb.name} preinst postinst"

    def _limits(self) -> Iterator[str]:
        if self._owned:
            yield f"Only root owns {abbreviate(self._owned)}: use sudo, or set owners in /etc/tmpfiles.d/site.conf"
        for folders, text in _LIMITS.items():
            if paths := [path for path in self._files if path.startswith(folders)]:
                yield text.format(abbreviate(paths))
        listing = " ".join(self._files)
        if "/etc/init.d/" in listing and "/systemd/system/" not in listing:
            yield "Its script in /etc/init.d does not run: write a unit, and add it to operatingSystem.units"

    def _wanted_units(self) -> set[str]:
        """Return the units that Debian may enable. `dh_installsystemd --no-enable` first asks "debian-installed"."""
        return (self._units & (self._helper_units("enable") or self._units)) - self._helper_units("debian-installed")

    def _helper_units(self, verb: str) -> set[str]:
        return set(re.findall(rf"deb-systemd-helper {verb} '?(\w[\w@.-]+)", self._script))

    def _accounts(self) -> list[str]:
        """Return a line of sysusers.d(5) for each account that only the script creates."""
        if "systemd-sysusers" in self._script:
            return []
        lines = []
        for command in self._commands("add(?:user|group)|(?:user|group)add"):
            program, *names = re.sub(f"{_OPTIONS}|[\"']", "", command).split()
            kind = "g" if "group" in program else "u"
            lines.append(" ".join(["m" if len(names) == 2 else kind, *names]))
        return lines

    def _alternatives(self) -> list[str]:
        """Return a line of tmpfiles.d(5) for each link. The highest priority wins. /usr/local is writable."""
        targets: dict[str, str] = {}
        choices = re.findall(r"update-alternatives .*?(--install \S+ \S+ \S+ (\d*).*)", self._script.replace('"', ""))
        for options, _ in sorted(choices, key=lambda choice: int(choice[1] or 0)):
            targets |= dict(re.findall(r"--(?:install|slave) (?!/usr/share/man)(\S+) \S+ (\S+)", options))
        lines = [f"L {link} - - - - {target}" for link, target in targets.items()]
        return [re.sub(r"^L (/usr)?/(s?bin|lib|share)/", r"L /usr/local/\2/", line) for line in lines]

    def _commands(self, programs: str) -> list[str]:
        """Return the script's commands whose programs match a regular expression."""
        commands = re.findall(_COMMAND.format(programs), self._script)
        return [re.sub(r"\d?> ?/dev/null.*", "", command).strip() for command in commands]


def _quoted(lines: list[str]) -> str:
    return ", ".join(f"`{line}`" for line in dict.fromkeys(lines))
