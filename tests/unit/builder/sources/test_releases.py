"""Test upstream's releases of the real components, and when a build may do without them."""

import re
import shutil
from pathlib import Path

import pytest
import trustme

from nodebake.builder.model.cluster import Arch
from nodebake.builder.sources import binaries, definitions, releases
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.components import COMPONENTS, load_components
from nodebake.builder.sources.http.download import WrongBytes
from nodebake.builder.util.errors import BakeError
from tests.support.dependencies.release_hosts import CDNS, DEFINITION, ReleaseHosts, hosts
from tests.support.dependencies.sources import messages, new_run
from tests.support.servers import body, status

__all__ = ["hosts"]

PINNED = load_components()
RUNC = PINNED["runc"]
METALLB = PINNED["metallb"]
ALL_HOSTS = {*CDNS, "get.helm.sh"}


@pytest.mark.slow
@pytest.mark.parametrize("arch", ["amd64", "arm64"])
def test_every_component_has_a_release(hosts: ReleaseHosts, tmp_path: Path, arch: Arch) -> None:
    for name, entry in PINNED.items():
        component = entry.released or entry
        programs = {file: f"{file} {{arch}}".encode() for file in component.files or [name]}
        hosts.publish(name, component.version, programs)
        if component.definitions:
            with_webhook = {"spec": {"group": "example.test", "conversion": {"strategy": "Webhook"}}, "status": {}}
            hosts.publish_definitions(name, component.version, [DEFINITION | with_webhook])
    catalog = Path(shutil.copy(COMPONENTS, tmp_path))
    hosts.pin(catalog)
    host = new_run(tmp_path)
    for name, entry in load_components(catalog).items():
        component = entry.released or entry
        if component.files:
            files = binaries.obtain(component, arch, host)
            assert [file.path.read_text() for file in files] == [f"{file} {arch}" for file in component.files]
        else:
            releases.pull(component, arch, host)
        if component.definitions:
            assert definitions.read([definitions.obtain(component, host, released=True)]) == {name: [DEFINITION]}


def test_both_sources_of_definitions_have_the_same_version() -> None:
    for name, component in PINNED.items():
        if sources := component.definitions:
            [version] = re.findall(rf"\s{sources.module} (v\S+)", (binaries.MODULES / name / "go.mod").read_text())
            assert f"/{version}/" in component.fill(sources.url)


def test_the_first_download_locks_an_image_without_a_pin(hosts: ReleaseHosts, tmp_path: Path) -> None:
    reference = f"quay.io/metallb/speaker:{METALLB.version}"
    digest = hosts.add_image(reference, {"speaker": b"first"})
    host = new_run(tmp_path)
    first = releases.pull(METALLB, "amd64", host, "metallb-speaker")
    assert host.choices.section("checksums") == {reference: digest}
    hosts.add_image(reference, {"speaker": b"second"})
    assert releases.pull(METALLB, "arm64", host, "metallb-speaker").indices == first.indices
    with pytest.raises(BakeError, match="contradicts the registry's tag"):
        releases.pull(METALLB, "amd64", new_run(tmp_path, build=tmp_path / "another host"), "metallb-speaker")


def test_definitions_are_pinned_or_locked(hosts: ReleaseHosts, tmp_path: Path) -> None:
    host = new_run(tmp_path)
    hosts.publish_definitions("metallb", METALLB.version, [DEFINITION])
    with pytest.raises(WrongBytes):
        definitions.obtain(METALLB, host, released=True)
    newer = METALLB.at("v0.99.0")
    hosts.publish_definitions("metallb", newer.version, [DEFINITION])
    first = definitions.obtain(newer, host, released=True)
    hosts.publish_definitions("metallb", newer.version, [DEFINITION, DEFINITION])
    assert definitions.obtain(newer, host, released=True) == first
    first.path.unlink()
    with pytest.raises(BakeError, match="contradicts upstream's definitions"):
        definitions.obtain(newer, host, released=True)
    hosts.faults["raw.githubusercontent.com"] = body(b"<html>Please log in</html>")
    with pytest.raises(BakeError, match="cannot find CustomResourceDefinitions"):
        definitions.obtain(newer, host, released=True)


def assert_no_fallback(host: BuildHost, reason: str) -> None:
    with pytest.raises(BakeError, match=reason) as caught:
        binaries.obtain(RUNC, "amd64", host)
    assert "has no Go" not in str(caught.value)
    assert "warning" not in messages(host)
    assert host.choices.get("components", "runc/amd64") is None


@pytest.mark.parametrize("code", [404, 503])
def test_a_host_that_answers_with_errors_causes_no_fallback(hosts: ReleaseHosts, tmp_path: Path, code: int) -> None:
    hosts.blocked = ALL_HOSTS - {"github.com"}
    hosts.faults["github.com"] = status(code)
    assert_no_fallback(new_run(tmp_path), f"github.com answered {code}")


def test_one_reachable_host_prevents_the_fallback(hosts: ReleaseHosts, tmp_path: Path) -> None:
    hosts.blocked = ALL_HOSTS - {"quay.io"}
    assert_no_fallback(new_run(tmp_path), r"github\.com")


def test_an_unknown_ca_causes_no_fallback(hosts: ReleaseHosts, tmp_path: Path) -> None:
    trustme.CA().cert_pem.write_to_path(hosts.ca)
    assert_no_fallback(new_run(tmp_path), "its certificate is not trusted")


def test_a_blocked_cdn_causes_no_fallback(hosts: ReleaseHosts, tmp_path: Path) -> None:
    hosts.publish("runc", RUNC.version, {"runc": b""})
    hosts.blocked = {*ALL_HOSTS, *CDNS.values()} - {"github.com"}
    assert_no_fallback(new_run(tmp_path), "cannot obtain the release of runc")


def test_a_mirror_that_is_down_causes_no_fallback(hosts: ReleaseHosts, tmp_path: Path) -> None:
    hosts.blocked = {*ALL_HOSTS, "mirror.test"}
    assert_no_fallback(new_run(tmp_path, mirror="https://mirror.test"), r"mirror\.test")


def test_an_outage_after_the_first_release_causes_no_fallback(hosts: ReleaseHosts, tmp_path: Path) -> None:
    hosts.publish("helm", "v4.99.0", {"helm": b""})
    binaries.obtain(PINNED["helm"].at("v4.99.0"), "amd64", new_run(tmp_path))
    hosts.blocked = ALL_HOSTS
    assert_no_fallback(new_run(tmp_path), r"github\.com")


def test_without_hosts_and_go_the_first_remedy_is_the_network(hosts: ReleaseHosts, tmp_path: Path) -> None:
    hosts.blocked = ALL_HOSTS
    host = new_run(tmp_path)
    with pytest.raises(BakeError, match=r"cannot reach any release host .*dl\.k8s\.io.*has no Go") as caught:
        binaries.obtain_all(PINNED.values(), "amd64", host)
    assert re.match(r"check the network.*pip install 'nodebake\[go\]'", str(caught.value.remedy))
    assert not host.choices.section("components")
