"""List the components of a build, from its bills of materials."""

from collections.abc import Iterable, Mapping
from enum import StrEnum
from pathlib import PurePath
from typing import Any, NamedTuple

from nodebake.builder.model.cluster import HelmChart
from nodebake.builder.report.machines import grouped


class Category(StrEnum):
    PROGRAM = "Programs"
    IMAGE = "Container images"
    ARTIFACT = "OCI artifacts"
    CHART = "Helm charts"
    PACKAGE = "Debian packages"
    MODULE = "Go modules"


class Component(NamedTuple):
    """One version of a component. `licenses` has SPDX identifiers or names, and is empty if they are unknown."""

    category: Category
    name: str
    version: str
    source: str
    licenses: tuple[str, ...] = ()


def collect(documents: Iterable[Mapping[str, Any]], charts: Iterable[HelmChart]) -> list[Component]:
    """Return the charts and the components of parsed CycloneDX documents, sorted and without duplicates."""
    entries = [entry for document in documents for entry in document["components"]]
    components = {_component(entry) for entry in entries if entry["type"] != "operating-system"}
    for chart in charts:
        source = PurePath(chart.chart).name if chart.file else chart.source
        components.add(Component(Category.CHART, chart.title, chart.version or "", source))
    return sorted(components)


def tables(components: Iterable[Component]) -> dict[Category, list[list[Component]]]:
    """Return the rows of each category that has components. Programs that differ only by name share a row."""
    by_category = grouped(components, lambda component: component.category)
    return {
        category: list(grouped(by_category[category], _row_key).values())
        for category in Category
        if category in by_category
    }


def _row_key(component: Component) -> Component:
    return component._replace(name="") if component.category == Category.PROGRAM else component


def _component(entry: Mapping[str, Any]) -> Component:
    library = Category.PACKAGE if entry["purl"].startswith("pkg:deb/") else Category.MODULE
    by_type = {"application": Category.PROGRAM, "container": Category.IMAGE, "data": Category.ARTIFACT}
    category = by_type.get(entry["type"], library)
    version = entry.get("version", "")
    properties = {item["name"]: item["value"] for item in entry.get("properties", ())}
    source = properties.get("nodebake:source", "linked into programs")
    if "arch=source" in entry["purl"]:
        source += ", linked into another package"
    licenses = tuple(item["license"].get("id") or item["license"]["name"] for item in entry.get("licenses", ()))
    return Component(category, entry["name"].removesuffix(f":{version}"), version, source, licenses)
