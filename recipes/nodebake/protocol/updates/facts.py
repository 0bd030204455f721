"""The facts of a generation, and their comparison. `doit diff`, the report and an update's plan all use it.

Facts have no secrets, so the history stores them as text. A value that may be secret is replaced by a keyed digest.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from typing import NamedTuple

Facts = Mapping[str, Mapping[str, str]]  # topic -> name -> text to show, and after a tab a digest of what is not shown
_MAX_SOFTWARE_NAMES = 8  # in one line of describe()
_TOKEN_ID_LENGTH = 6  # fixed by Kubernetes. All other fingerprints in Topic.CREDENTIALS and KEYS are longer


class Topic(StrEnum):
    """A group of facts that is shown to operators. Facts may have further topics, which only guards read."""

    MACHINES = "machines"
    ADDRESSES = "addresses"
    ADMINISTRATORS = "administrators"
    USERS = "users"
    CREDENTIALS = "credentials"  # NAME.conf -> end of the certificate's user name; machine -> ID of its bootstrap token
    KEYS = "keys"  # of machines, and the shared keys
    CERTIFICATES = "certificates"  # machine or NAME.conf -> the last renewal, if there was one with its present keys
    SETTINGS = "settings"
    CONTENTS = "contents"
    PROGRAMS = "programs"
    IMAGES = "container images"
    ARTIFACTS = "OCI artifacts"
    CHARTS = "Helm charts"
    EXTRA_PACKAGES = "extra packages"  # only in changes: those of PACKAGES that are REQUESTED
    PACKAGES = "Debian packages"


# The topic with the earlier values of CREDENTIALS and KEYS: argument of `doit rekey` -> values, separated by spaces
REVOKED = "revoked"
FIXED = "fixed settings"  # the topic with key of the cluster file, with dots -> value
DENIED = ", denied"  # follows the role in a value of MACHINES
LOGINS = "logins"  # the topic with each of login_ids() -> name of the account
PRIVATE = "private images"  # the topic with each name of an operator's image without `public` -> ""
REQUESTED = "requested packages"  # the topic with each Debian package in extraPackages -> ""
NODEBAKE = "version of Nodebake"  # the topic with "nodebake" -> version. Older releases read it, so never rename it
_ATTRIBUTES = (Topic.ADDRESSES, Topic.CREDENTIALS, Topic.KEYS)  # they come and go with a machine or an administrator
_SECRETS = (Topic.CREDENTIALS, Topic.KEYS)
_SOFTWARE = (Topic.PROGRAMS, Topic.IMAGES, Topic.ARTIFACTS, Topic.PACKAGES)
_API_ADDRESS = ("control plane endpoint", "vip", "load balancer")  # names in Topic.SETTINGS
_HIDDEN = {"has helm"}  # not a key of the cluster file; PROGRAMS shows that Helm comes or goes


class Verb(StrEnum):
    ADDED = "added"
    REMOVED = "removed"
    CHANGED = "changed"
    REPLACED = "replaced"
    RENEWED = "renewed"


class Change(NamedTuple):
    """Names of one topic that have changed in the same way.

    Attributes:
        old: The value before. It is empty if there was none, or if the difference is not shown. So is `new`.
    """

    topic: Topic
    action: Verb
    old: str
    new: str
    names: Sequence[str]


def between(before: Facts, after: Facts) -> list[Change]:
    """Return the differences in the topics that are shown, in the order of Topic."""
    names: dict[tuple[Topic, Verb, str, str], list[str]] = {}
    requested = {*before.get(REQUESTED, ()), *after.get(REQUESTED, ())}
    before = _separate_packages(before, requested)
    after = _separate_packages(after, requested)
    for topic in Topic:
        old = before.get(topic, {})
        new = after.get(topic, {})
        for name in sorted(_compared(topic, old, new) - _HIDDEN, key=natural_order):
            if old.get(name) != new.get(name):
                names.setdefault((topic, *_difference(topic, old.get(name), new.get(name))), []).append(name)
    return [Change(*difference, changed) for difference, changed in names.items()]


def _compared(topic: Topic, old: Mapping[str, str], new: Mapping[str, str]) -> set[str]:
    if topic == Topic.CERTIFICATES:  # a name leaves this topic only together with its keys
        return set(new)
    return old.keys() & new.keys() if topic in _ATTRIBUTES else old.keys() | new.keys()


def _separate_packages(facts: Facts, requested: set[str]) -> Facts:
    """Give the requested packages their own topic, so that their dependencies cannot hide them."""
    topics: dict[str, dict[str, str]] = {Topic.EXTRA_PACKAGES: {}, Topic.PACKAGES: {}}
    for name, version in facts.get(Topic.PACKAGES, {}).items():
        topics[Topic.EXTRA_PACKAGES if name.partition("/")[2] in requested else Topic.PACKAGES][name] = version
    return {**facts, **topics}


def _difference(topic: Topic, old: str | None, new: str | None) -> tuple[Verb, str, str]:
    if topic in _SECRETS:
        return Verb.REPLACED, "", ""
    old_text, new_text = ((value or "").partition("\t")[0] for value in (old, new))
    if topic == Topic.CERTIFICATES:
        return Verb.RENEWED, "", new_text
    if old is None or new is None:
        return Verb.ADDED if old is None else Verb.REMOVED, old_text, new_text
    return (Verb.CHANGED, "", "") if old_text == new_text else (Verb.CHANGED, old_text, new_text)


def describe(changes: Iterable[Change]) -> list[str]:
    """Return one line for each topic and action, such as "removed users: bob". Only lists of software are cut."""
    groups: dict[tuple[Topic, Verb], list[str]] = {}
    notes: dict[Topic, str] = {}
    for change in changes:
        if change.topic == Topic.CERTIFICATES and any(name.endswith(".conf") for name in change.names):
            notes[change.topic] = (
                "take the renewed kubeconfigs from the build host: the old ones work only until they expire"
            )
        if change.topic == Topic.SETTINGS and change.action == Verb.CHANGED and set(change.names) & {*_API_ADDRESS}:
            notes[change.topic] = "WARNING: the API's address changes, and no rollback undoes that"
        values = " -> ".join(filter(None, (change.old, change.new)))
        names = ", ".join(ranges(change.names))
        groups.setdefault((change.topic, change.action), []).append(f"{names} ({values})" if values else names)
    lines = []
    for (topic, action), items in groups.items():
        if topic in _SOFTWARE and len(items) > _MAX_SOFTWARE_NAMES:
            items[_MAX_SOFTWARE_NAMES:] = ["and more"]
        lines.append(f"{action} {topic}: {', '.join(items)}")
    return [*lines, *notes.values()]


def without_api_address(facts: Facts) -> Facts:
    """Return the facts without the settings that decide the API's address, which a rollback keeps."""
    settings = {name: value for name, value in facts.get(Topic.SETTINGS, {}).items() if name not in _API_ADDRESS}
    return {**facts, Topic.SETTINGS: settings}


def built_with(facts: Facts) -> str:
    """Return the version of Nodebake that built a generation, or "" if the facts do not name it."""
    return facts.get(NODEBAKE, {}).get("nodebake", "")


def revoked_after(before: Facts, after: Facts) -> dict[str, str]:
    """Return the topic REVOKED after a change: what either side has revoked, and the secrets that `after` lacks."""
    pairs = _revoked(before) | _revoked(after) | (_secrets(before) - _secrets(after))
    values: dict[str, list[str]] = {}
    for name, value in sorted(pairs):
        values.setdefault(name, []).append(value)
    return {name: " ".join(fingerprints) for name, fingerprints in values.items()}


def revokes(before: Facts, after: Facts) -> bool:
    """Return whether a change removes or replaces a credential, a key or a login, or denies a machine."""
    denies = any(is_denied(after, name) and not is_denied(before, name) for name in after.get(Topic.MACHINES, ()))
    return denies or bool(_secrets(before) - _secrets(after) or {*before.get(LOGINS, ())} - {*after.get(LOGINS, ())})


def is_revoked(facts: Facts, name: str, fingerprint: str) -> bool:
    """Return whether a value of Topic.CREDENTIALS is revoked."""
    return fingerprint in facts.get(REVOKED, {}).get(name, "").split()


def is_denied(facts: Facts, name: str) -> bool:
    """Return whether the cluster file lists a machine as denied."""
    return DENIED in facts.get(Topic.MACHINES, {}).get(name, "")


def removed_kubelets(facts: Facts) -> set[str]:
    """Return the workers and control planes that any generation has removed, unless they were added again.

    They never leave this set by themselves, because no build knows when their last certificate expires.
    """
    names = {name for name, value in _revoked(facts) if len(value) == _TOKEN_ID_LENGTH}
    return names.difference(facts.get(Topic.CREDENTIALS, ()))


def _without_comment(key: str) -> str:
    """Return the options, type and data in a line of authorized_keys."""
    words = re.findall(r'(?:"(?:\\"|[^"])*+"|\S)+', key)
    has_options = len(words) > 2 and words[1].startswith(("ssh-", "ecdsa-", "sk-"))
    return " ".join(words[: 3 if has_options else 2])


def login_ids(name: str, keys: Iterable[str], password_hash: str | None) -> dict[str, str]:
    """Return public ID -> SSH key or password hash, for an account.

    A key's options count, and its comment does not. Only a password's salt counts, so that the ID does not help to
    guess the password.
    """
    public_parts = {_without_comment(key): key for key in keys}
    if password_hash:
        public_parts[password_hash.rpartition("$")[0]] = password_hash
    return {hashlib.sha256(f"{name} {part}".encode()).hexdigest()[:16]: login for part, login in public_parts.items()}


def reissued(current: Facts, offered: Facts) -> list[str]:
    """Return the arguments of `doit rekey` for the secrets of `offered` that `current` has revoked."""
    return sorted({name for name, _ in _secrets(offered) & _revoked(current)}, key=natural_order)


def _secrets(facts: Facts) -> set[tuple[str, str]]:
    return {pair for topic in _SECRETS for pair in facts.get(topic, {}).items()}


def _revoked(facts: Facts) -> set[tuple[str, str]]:
    return {(name, value) for name, values in facts.get(REVOKED, {}).items() for value in values.split()}


def natural_order(name: str) -> tuple[str, int, str]:
    """Return a sort key with which gpu-9 precedes gpu-10."""
    return name.rstrip("0123456789"), len(name), name


def ranges(names: Iterable[str]) -> list[str]:
    """Join names with consecutive numbers: "gpu-1 to gpu-3"."""
    bounds: list[tuple[str, str]] = []
    for name in names:
        stem, dash, number = name.rpartition("-")
        last_stem, _, last_number = bounds[-1][1].rpartition("-") if bounds else ("", "", "")
        follows = dash and stem == last_stem and number.isdigit() and last_number.isdigit()
        if follows and int(number) == int(last_number) + 1:
            bounds[-1] = (bounds[-1][0], name)
        else:
            bounds.append((name, name))
    return [first if first == last else f"{first} to {last}" for first, last in bounds]
