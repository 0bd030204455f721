"""The secret store keeps what a cluster may still run of releases and extraObjects, and no more."""

import json
from pathlib import Path

import pytest

from nodebake.builder.formats.helm import ChartInputs
from nodebake.builder.model.history import History
from nodebake.builder.site import earlier_forms
from nodebake.builder.util.compact_json import Object
from tests.support.applications.chart_site import item
from tests.support.builder.build_host import FILE, Host
from tests.support.updates.receipts import send


class Site:
    """Has one release and one object."""

    def __init__(self, folder: Path) -> None:
        self.host = Host(folder)
        self.kept: Object = {}
        self.history = History()

    def build(self, version: str, since: int | None = None, *, is_kept: bool = True) -> None:
        """Record a generation. The version "" has neither the release nor the object."""
        self.host.file("a.tgz", f"chart {version}")
        self.host.file("values.yaml", f"a: {version}")
        self.host.file("own.yaml", item("ConfigMap", "a", f"data: {{a: {version} }}"))
        entries = "helmCharts: [{name: a, chart: a.tgz, valuesFile: values.yaml}]\nextraObjects: [own.yaml]"
        build = self.host.record(
            self.host.file("ha.yaml", FILE + (entries if version else "helmCharts: []")), since=since
        )
        self.history = build.ownership.history()
        if is_kept:
            self.kept = json.loads(json.dumps(earlier_forms.extended(self.kept, build)))

    def versions(self) -> dict[int, str]:
        """Return generation -> version for the forms from which the next build tries an upgrade."""
        forms = earlier_forms.first_and_last(self.kept, self.history)
        versions = {
            number: form["data"]["a"] for number, form in forms["ConfigMap a"].items() if isinstance(form, dict)
        }
        inputs = {number: ChartInputs(f"chart {text}".encode(), f"a: {text}\n") for number, text in versions.items()}
        assert forms["default/a"] == inputs
        return versions

    def warnings(self) -> list[str]:
        return [warning.name for warning in earlier_forms.warnings(self.kept, self.history)]


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


def test_the_base_and_the_last_build_are_compared_and_older_secrets_are_dropped(site: Site) -> None:
    assert site.warnings() == []
    for version in ("first", "second", "third"):
        site.build(version)
    assert site.versions() == {1: "first", 3: "third"}
    site.build("fourth", since=2)
    assert site.versions() == {2: "second", 4: "fourth"}
    assert "first" not in str(site.kept) and len(site.kept["archives"]) == 3
    assert site.warnings() == []


def test_the_first_form_after_the_base_stands_in_for_a_missing_one(site: Site) -> None:
    for version in ("", "first", "second", ""):
        site.build(version)
    assert site.versions() == {2: "first", 3: "second"}
    site.build("", since=4)
    assert site.kept == {"generations": [4], "changes": {}, "archives": {}}


def test_a_receipt_moves_the_upgrade_but_drops_no_form_and_hides_none_from_the_search_for_losses(site: Site) -> None:
    for version in ("first", "second", "third"):
        site.build(version)
    file = site.host.root / "ha.yaml"
    send(site.host.create_build(file), 2)
    site.host.update(file)
    site.build("fourth")
    assert site.versions() == {2: "second", 4: "fourth", -1: "first"}
    send(site.host.create_build(file), 1, 2)
    site.history = site.host.update(file).ownership.history()
    assert site.versions() == {1: "first", 4: "fourth"} and site.warnings() == []


def test_the_same_build_changes_nothing(site: Site) -> None:
    site.build("first")
    before = site.kept
    site.build("first")
    assert site.kept == before


def test_a_generation_that_the_store_lacks_is_a_warning_until_the_base_has_passed_it(site: Site) -> None:
    site.build("first", is_kept=False)
    site.build("second")
    site.build("third", is_kept=False)
    assert site.warnings() == ["unchecked-upgrade:1", "unchecked-upgrade:3"]
    site.build("fourth", since=2)
    assert site.warnings() == []
