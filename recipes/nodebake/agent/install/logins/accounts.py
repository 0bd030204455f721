"""Make the administrators' accounts and the console password follow the cluster file.

cloud-init creates the same accounts before first boot, so that somebody can log in if first boot fails.
"""

from __future__ import annotations

import json
import logging
import os
from pathlib import Path

from nodebake.protocol import os_image, paths
from nodebake.protocol.typed_json import Reader
from nodebake.protocol.updates.facts import login_ids

from ...host import files
from ...host.system import System, run
from . import passwd, removed_logins, root_password
from .removed_logins import ACCOUNTS_FILE, Account

log = logging.getLogger(__name__)

_COMMENT = "administrator"  # user-data has the same comment and rule
_RULE = "ALL=(ALL) NOPASSWD:ALL"
_SUDOERS = "/etc/sudoers.d/nodebake"
_CLOUD_INIT_SUDOERS = "/etc/sudoers.d/90-cloud-init-users"
_SSHD = "ssh.service"
_EXPIRED = "1"  # days since 1970. sshd and login refuse an expired account, whatever key or password it has.
# Indexes of the fields in passwd(5) and shadow(5)
_UID = 2
_GID = 3
_GECOS = 4
_HOME = 5
_EXPIRY = 7

_MANAGED = Reader(
    dict[str, bool],
    paths.MANAGED_ACCOUNTS,
    f"Lock the accounts that the cluster file no longer has, and run: echo {{}} | sudo tee {paths.MANAGED_ACCOUNTS}",
)


def apply(system: System) -> None:
    """Create and change the accounts of paths.ACCOUNTS, and lock those that it no longer has. Home folders stay.

    Raises:
        InstallError: A program of the package passwd has failed.
        UnreadableRecord: The machine cannot tell which accounts or logins were removed. No account was changed.
    """
    root_password.apply(system)
    removed_logins.refresh(system)
    wanted = _wanted(system)
    # Name -> whether the password is from the cluster file. A password that was set by hand stays.
    managed = dict.fromkeys(_from_cloud_init(system), False) | (system.load(paths.MANAGED_ACCOUNTS, _MANAGED) or {})
    has_password = {name: account.password_hash is not None for name, account in wanted.items()}
    both = {name: managed.get(name) or has_password.get(name, False) for name in (*managed, *wanted)}
    files.write_atomic(system.path(paths.MANAGED_ACCOUNTS), json.dumps(both))  # for the run after an interruption
    for name, account in wanted.items():
        _enable(system, name, account.keys)
        if both[name]:
            passwd.set_password(system, name, account.password_hash or passwd.LOCKED)
    files.write_atomic(system.path(_SUDOERS), "".join(f"{name} {_RULE}\n" for name in wanted), mode=0o440)
    for name in sorted(managed.keys() - wanted.keys()):
        _lock(system, name)
    files.write_atomic(system.path(paths.MANAGED_ACCOUNTS), json.dumps(has_password))
    _switch_sshd(system, has_accounts=bool(wanted))


def take_from(system: System, node_files: System) -> None:
    """Install only the logins of a confirmed update. Raise like apply()."""
    changed = False
    for path in (paths.ACCOUNTS, paths.CONSOLE_PASSWORD):
        source = node_files.path(path)
        if source.exists() and not files.is_same(source, system.path(path)):
            files.write_atomic(system.path(path), source.read_bytes(), mode=source.stat().st_mode & 0o777)
            changed = True
    if changed:
        apply(system)


def _wanted(system: System) -> dict[str, Account]:
    """Return the contents of paths.ACCOUNTS, without what the cluster has removed since."""
    removed = removed_logins.read(system)
    wanted = {}
    for name, (keys, password_hash) in ACCOUNTS_FILE.parse(system.path(paths.ACCOUNTS).read_bytes()).items():
        logins = login_ids(name, keys, password_hash)
        if valid := [login for login_id, login in logins.items() if login_id not in removed]:
            is_removed = password_hash not in (None, *valid)  # first boot has set the ISO's password
            wanted[name] = Account(
                [key for key in keys if key in valid], passwd.LOCKED if is_removed else password_hash
            )
    return wanted


def _switch_sshd(system: System, *, has_accounts: bool) -> None:
    """Let systemd check again the condition that our image gives sshd. A site's own Linux may have other accounts."""
    if system.exists(os_image.VERSION_FILE) and run(["systemctl", "is-enabled", _SSHD], seconds=120).code == 0:
        run(["systemctl", "--no-block", "start" if has_accounts else "try-restart", _SSHD], seconds=120)


def _from_cloud_init(system: System) -> list[str]:
    """Return the accounts that cloud-init has created from any ISO of Nodebake."""
    rules = (system.text(_CLOUD_INIT_SUDOERS) or "").splitlines()
    entries = _table(system, "/etc/passwd")
    return [name for name, entry in entries.items() if entry[_GECOS] == _COMMENT and f"{name} {_RULE}" in rules]


def _enable(system: System, name: str, keys: list[str]) -> None:
    if name not in _table(system, "/etc/passwd"):
        log.info("creating the account %s", name)
        # Without --gid, useradd refuses the name of an existing group, such as Ubuntu's admin.
        passwd.run(system, "groupadd", "--force", name)
        options = ["--create-home", "--shell=/bin/bash", f"--comment={_COMMENT}", f"--gid={name}"]
        passwd.run(system, "useradd", *options, name)
    if _is_expired(system, name):
        passwd.run(system, "usermod", "--expiredate", "", name)
    entry = _table(system, "/etc/passwd")[name]
    file = _authorized_keys(system, entry)
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    files.write_atomic(file, "".join(f"{key}\n" for key in keys), mode=0o600)
    for path in (file.parent, file):
        os.chown(path, int(entry[_UID]), int(entry[_GID]), follow_symlinks=False)


def _lock(system: System, name: str) -> None:
    log.info("locking the account %s, which is no longer in the cluster file", name)
    if entry := _table(system, "/etc/passwd").get(name):
        passwd.run(system, "usermod", "--expiredate", _EXPIRED, name)
        passwd.set_password(system, name, passwd.LOCKED)
        files.remove(_authorized_keys(system, entry))
    rules = (system.text(_CLOUD_INIT_SUDOERS) or "").splitlines()
    if f"{name} {_RULE}" in rules:  # last, because _from_cloud_init() looks for this rule
        remaining = "".join(f"{rule}\n" for rule in rules if rule != f"{name} {_RULE}")
        files.write_atomic(system.path(_CLOUD_INIT_SUDOERS), remaining, mode=0o440)


def _is_expired(system: System, name: str) -> bool:
    entry = _table(system, "/etc/shadow").get(name, [])
    return entry[_EXPIRY : _EXPIRY + 1] == [_EXPIRED]


def _authorized_keys(system: System, entry: list[str]) -> Path:
    return system.path(f"{entry[_HOME]}/.ssh/authorized_keys")


def _table(system: System, path: str) -> dict[str, list[str]]:
    """Return name -> fields, for each complete line of /etc/passwd or /etc/shadow."""
    entries = (line.split(":") for line in (system.text(path) or "").splitlines())
    return {entry[0]: entry for entry in entries if len(entry) > _HOME}
