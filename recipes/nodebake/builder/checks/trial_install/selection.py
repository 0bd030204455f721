"""Select the parts of a site that must be installed again. A part is a release, or an object outside the releases.

A part's surroundings are the parts that can change its verdict, and their surroundings. If a part has passed before in
the same surroundings, its notes replace the installation. Otherwise it is installed together with its surroundings.
So a quick check is the complete check of a smaller site.

Parts are connected by topics: each part offers some, and needs some. A needless connection only costs time.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final

from nodebake.builder.checks.trial_install.helm import ANY_KIND, Release
from nodebake.builder.checks.trial_install.installation import Outcome
from nodebake.builder.checks.trial_install.notes import Notes, digest
from nodebake.builder.formats.helm import ChartInputs, Forms
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.render import kinds
from nodebake.builder.util.compact_json import Object

Part = Manifest | Release
_RULES: Final = "rules"  # the topic that all parts need
_RULE_KINDS: Final = ("AdmissionPolicy", "AdmissionPolicyBinding", "APIService", "IPAddress", "ServiceCIDR")
# kind -> the kind that its admission plugin reads
_PLUGINS: Final = {"PersistentVolumeClaim": "StorageClass", "Pod": "PriorityClass", "PriorityClass": "PriorityClass"}
_ADDRESSES: Final = (("clusterIP",), ("clusterIPs",), ("healthCheckNodePort",), ("ports", "nodePort"))


def title(part: Part) -> str:
    return part.chart.title if isinstance(part, Release) else kinds.title(part.content)


def _identity(part: Part) -> str:
    return part.identity if isinstance(part, Release) else digest(part.content)


class Selection:
    """Decides what to install, and marks the other releases as reused. Create it before the server has custom kinds.

    Args:
        manifests: All objects outside the releases, each title once.
        releases: In the order of installation, after their isolated renderings.

    Attributes:
        parts: All parts by title.
        earlier: Title -> generation -> the part as it was then, if it differs.
        manifests: The objects to apply.
    """

    def __init__(self, manifests: Sequence[Manifest], releases: Sequence[Release], forms: Forms, notes: Notes) -> None:
        parts: list[Part] = [*manifests, *releases]
        self.parts = {title(part): part for part in parts}
        everything = [item for part in parts for item in objects_of(part)]
        self.earlier = {name: dict(_earlier(part, forms, everything)) for name, part in self.parts.items()}
        self._notes = notes
        self._surroundings = self._connect({})
        identities = {name: (at, _identity(part)) for at, (name, part) in enumerate(self.parts.items())}
        namespaces = [release.chart.namespace for release in releases]  # Helm creates them
        self._keys: dict[str, str] = {}  # title -> digest of the part and its surroundings
        selected: set[str] = set()
        for name, part in self.parts.items():
            ordered = [identity for _, identity in sorted(identities[other] for other in self._surroundings[name])]
            looks_up = isinstance(part, Release) and part.looked_up_kinds
            self._keys[name] = digest(name, ordered, namespaces if looks_up else [])
            needed_notes = [self._keys[name], *(self._upgrade_key(old) for old in self.upgrades(name).values())]
            if not all(key in notes.earlier for key in needed_notes):
                selected |= self._surroundings[name]
        self.manifests = [manifest for manifest in manifests if title(manifest) in selected]
        for release in releases:
            release.key = self._keys[title(release)]
            release.is_reused = title(release) not in selected

    def upgrades(self, name: str) -> dict[int, Part]:
        """Return the entries of `earlier` for a title from which the cluster may have to upgrade."""
        return {generation: old for generation, old in self.earlier[name].items() if generation > 0}

    def recall_upgrade[Result](self, old: Part, attempt: Callable[[], Result]) -> Result:
        """Return the noted result of the upgrade from an earlier form, or attempt the upgrade."""
        return self._notes.recall(self._upgrade_key(old), attempt)

    def noting(self, ask: Callable[[Object], str], outcome: Outcome) -> Callable[[Object], str]:
        """Wrap a question to the server about an object, so that the notes answer for objects that are not selected."""
        keys = {title(item): release.key for release, items in outcome.rendered.items() for item in items} | self._keys
        return lambda item: self._notes.recall(digest(keys[kinds.title(item)], item), lambda: ask(item))

    def has_foreseen(self, outcome: Outcome) -> bool:
        """Return whether the real renderings connect no further parts. With `lookup`, they can have other objects."""
        real = {title(release): [*items, *outcome.upgraded[release]] for release, items in outcome.rendered.items()}
        return all(others <= self._surroundings[name] for name, others in self._connect(real).items())

    def note_passed(self, outcome: Outcome) -> None:
        """Note the parts that have passed, and the records of releases. Refused parts are installed each time."""
        refused = {manifest.release or title(manifest) for manifest, _ in outcome.refusals}
        refused |= {title(release) for release in outcome.rendered if release.failure}
        for name, part in self.parts.items():
            if name not in refused:
                self._notes.keep(self._keys[name], part.record if isinstance(part, Release) else None)

    def _upgrade_key(self, old: Part) -> str:
        return digest(self._keys[title(old)], _identity(old))

    def _connect(self, real: Mapping[str, Sequence[Manifest]]) -> dict[str, set[str]]:
        """Return title -> titles of the surroundings, including the part itself. `real` adds objects to releases."""
        objects = {
            name: [*objects_of(part), *(manifest.content for manifest in real.get(name, ()))]
            for name, part in self.parts.items()
        }
        definitions = [item for items in objects.values() for item in items if kinds.is_definition(item)]
        definitions.sort(key=lambda item: len(str(item)))
        defined = [pair for item in definitions for pair in sorted(kinds.defined_by([item]))]
        providers = defaultdict(set)
        for name, items in objects.items():
            for topic in (topic for item in items for topic in _offers(item)):
                providers[topic].add(name)
        neighbours = {}
        for name, part in self.parts.items():
            olds = self.earlier[name].values()
            items = [*objects[name], *(item for old in olds for item in objects_of(old))]
            topics = {_RULES, *(topic for item in items for topic in _needs(item))}
            for form in (part, *olds):
                topics.update(_needs_of_templates(form, defined) if isinstance(form, Release) else ())
            neighbours[name] = {other for topic in topics for other in providers[topic]}
        return {name: _reachable(name, neighbours) for name in neighbours}


def _earlier(part: Part, forms: Forms, everything: Sequence[Object]) -> Iterator[tuple[int, Part]]:
    seen = [part.inputs if isinstance(part, Release) else part.content]
    for generation, form in forms.get(title(part), {}).items():
        if form in seen:
            continue
        seen.append(form)
        if isinstance(part, Release) and isinstance(form, ChartInputs):
            old = part.with_inputs(form)
            old.render_in_isolation(everything)
            yield generation, old
        else:
            yield generation, Manifest(form, "")


def _reachable(start: str, neighbours: Mapping[str, set[str]]) -> set[str]:
    reached: set[str] = set()
    newest = {start}
    while newest:
        reached |= newest
        newest = {other for name in newest for other in neighbours[name]} - reached
    return reached


def objects_of(part: Part) -> list[Object]:
    """Return an object, or those of a release's isolated rendering."""
    return part.isolated_objects if isinstance(part, Release) else [part.content]


def _claims(item: Object) -> Iterator[str]:
    """Yield the topics that two objects must not share: the name, fixed addresses, and the names of a custom kind."""
    yield kinds.stored_title(item)
    if item["kind"] == "Service":
        addresses = (value for path in _ADDRESSES for value in kinds.values_at(item, ("spec", *path)))
        yield from (f"address {address}" for address in addresses if address and address != "None")
    for field in ("kind", "plural", "singular", "shortNames") if kinds.is_definition(item) else ():
        group = next(kinds.values_at(item, ("spec", "group")), "")
        yield from (f"name {name}.{group}" for name in kinds.values_at(item, ("spec", "names", field)))


def _offers(item: Object) -> Iterator[str]:
    yield from (*_claims(item), item["kind"], ANY_KIND)
    yield from (f"definition {kind}" for kind in kinds.values_at(item, ("spec", "names", "kind")))
    if item["kind"].endswith(_RULE_KINDS):
        yield _RULES
    if item["kind"] in ("LimitRange", "ResourceQuota"):
        yield f"Namespace {kinds.namespace(item)}"


def _needs(item: Object) -> Iterator[str]:
    yield from (*_claims(item), f"definition {item['kind']}", f"Namespace {kinds.namespace(item)}")
    if item["kind"] in _PLUGINS:
        yield _PLUGINS[item["kind"]]
    yield from _to_read(map(str, kinds.values_at(item, ("spec", "paramKind", "kind"))))


def _needs_of_templates(release: Release, defined: Sequence[tuple[str, str]]) -> Iterator[str]:
    """Yield what a chart may learn from `lookup` and .Capabilities. The smallest definition is first in `defined`."""
    yield f"Namespace {release.chart.namespace}"
    yield from _to_read([ANY_KIND] if release.needs_server else release.looked_up_kinds)
    for version in {version for version, _ in defined} if "APIVersions" in release.text else ():
        if version.partition("/")[0] in release.text:
            smallest, *others = [kind for other, kind in defined if other == version]
            yield f"definition {smallest}"  # any kind makes the server list the version
            yield from (f"definition {kind}" for kind in others if f"/{kind}" in release.text)


def _to_read(names: Iterable[str]) -> Iterator[str]:
    for kind in names:
        yield from (kind, f"definition {kind}")
