"""The build gives each definition one owner. The real Helm chooses the files of crds/."""

import json
from pathlib import Path

import pytest

from nodebake.builder.sources import definitions
from tests.support.applications.chart_site import HAS, Site, assert_errors, only_if
from tests.support.applications.charts import package
from tests.support.applications.widgets import NEW, OLD, definition, red_widget

pytestmark = pytest.mark.built  # they need helm
OLDER = json.dumps(definition(v1=OLD))
NEWER = json.dumps(definition(v1=NEW))
ADDRESSES = "addons: {serviceAddresses: [192.168.10.200-192.168.10.210]}"


@pytest.fixture
def site(tmp_path: Path, binaries: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    """A site whose add-on serviceAddresses needs no download, and defines widgets.addon.test."""
    monkeypatch.setattr(definitions, "obtain", lambda *_, **__: None)
    monkeypatch.setattr(definitions, "read", lambda _: {"metallb": [definition("addon.test", v1=NEW)]})
    return Site(tmp_path, binaries)


def in_group(group: str) -> str:
    return OLDER.replace("shop.test", group)


def skip(site: Site, value: str) -> None:
    site.entries[-1] = f"{site.entries[-1][:-1]}, skipCrds: {value}}}"


def test_differing_copies_are_refused_with_both_places(site: Site) -> None:
    site.objects = [NEWER, json.dumps(red_widget()), in_group("own.test"), NEWER.replace("shop.test", "own.test")]
    site.chart("old", files={"crds/w.yaml": OLDER, "crds/b.yaml": in_group("b.test")})
    namespaced = definition("b.test", v1=NEW)
    namespaced["metadata"]["namespace"] = "ignored"
    site.chart("other", files={"crds/b.json": json.dumps(namespaced)})
    site.chart("pools", files={"crds/p.yaml": in_group("addon.test")})
    errors = site.errors(ADDRESSES)
    expected = [
        ("release app/old, app/crds/w.yaml:1", "differs from the copy in own.yaml:1"),
        ("release app/other, app/crds/b.json:1", "copy in release app/old, app/crds/b.yaml:1"),
        ("release app/pools", "copy in the add-on serviceAddresses"),
        ("own.yaml:7", "copy in own.yaml:5"),
    ]
    assert_errors(errors, expected)
    assert 'skipCrds: ["widgets.shop.test"]' in "".join(errors)


def test_crds_of_enabled_subcharts_are_applied_first_unless_they_are_skipped(site: Site) -> None:
    site.objects = [NEWER, json.dumps(red_widget())]
    site.chart("equal", files={"crds/w.yaml": NEWER})
    site.chart("none", files={"crds/w.yaml": OLDER, "crds/broken.yaml": "{"})
    skip(site, "true")
    rendered = f"---\n# Source: app/templates/a.yaml\n{in_group('a.test')}"
    files = {"crds/w.yaml": OLDER, "crds/templates/a.yaml": rendered, "crds/README.md": "{"}
    site.chart("some", json.dumps(red_widget()), files=files)
    skip(site, '["widgets.shop.test"]')
    parent = site.folder / "parent"
    (parent / "charts").mkdir(parents=True)
    needs_kind = only_if(f'not ({HAS} "used.test/v1/Widget")', '{{ fail "the definition is missing" }}')
    for name in ("used", "unused"):
        files = {"Chart.yaml": f"{{apiVersion: v2, name: {name}, version: 1.0.0}}"}
        package(parent / f"charts/{name}.tgz", needs_kind, files=files | {"crds/a.yaml": in_group(f"{name}.test")})
    dependencies = [{"name": name, "version": "1.0.0", "condition": f"{name}.enabled"} for name in ("used", "unused")]
    metadata = {"apiVersion": "v2", "name": "parent", "version": "1.0.0", "dependencies": dependencies}
    (parent / "Chart.yaml").write_text(json.dumps(metadata))
    (site.folder / "values").write_text("unused: {enabled: false}")
    site.entries.append("{name: parent, namespace: app, chart: parent, valuesFile: values}")

    groups = {title: [item["spec"]["group"] for item in items] for title, items in site.check().crds.items()}

    assert groups == {"app/equal": ["shop.test"], "app/none": [], "app/some": ["a.test"], "app/parent": ["used.test"]}


def test_a_definition_in_templates_must_have_no_other_owner(site: Site) -> None:
    def as_hook(text: str) -> str:
        return text.replace('"metadata": {', '"metadata": {"annotations": {"helm.sh/hook": "pre-upgrade"}, ')

    site.objects = [NEWER]
    site.chart("hook", as_hook(OLDER))
    site.chart("harmless", as_hook(NEWER), files={"crds/a.yaml": in_group("a.test")})
    site.chart("later", only_if(".Release.IsUpgrade", in_group("a.test")))
    site.chart("first", in_group("b.test"))
    site.chart("second", in_group("b.test"))
    site.chart("pools", in_group("addon.test"))
    expected = [
        ("release app/hook", "own.yaml:1"),
        ("release app/later", "release app/harmless, app/crds/a.yaml:1"),
        ("release app/second", "release app/first, app/templates/0.yaml"),
        ("release app/pools", "the add-on serviceAddresses"),
    ]
    assert_errors([error for error in site.errors(ADDRESSES) if "is also in" in error], expected)
