"""Follow the section "Ship a product to customers" as a vendor and as a customer.

test_air_gap.py covers the installation from an export, and an empty cache. Here, both sites use the tests' cache.
"""

import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from nodebake.builder.util.statefile import StateFile
from tests.conftest import PINS, REMEMBERED, Project, copy_project
from tests.support.applications import charts
from tests.support.builder.cluster_files import edit
from tests.support.cache import DOWNLOADS
from tests.support.manual import runbook

pytestmark = [pytest.mark.built, pytest.mark.gate]
SECTION = "ship-a-product-to-customers"
STEPS = {step.number: step for step in runbook.steps(SECTION)}
BASE = runbook.section(SECTION).partition("```yaml\n")[2].partition("```")[0]
OBJECT = "{apiVersion: v1, kind: ConfigMap, metadata: {name: shop, namespace: default}}"


def run(site: Path, commands: str) -> str:
    done = subprocess.run(["bash", "-ec", f"exec 2>&1\n{commands}"], cwd=site, input="", capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
    return done.stdout


def follow(site: Path, number: int, commands: str = "") -> str:
    """Run a step, or its completed commands, and check what the manual says that it prints."""
    output = run(site, commands or STEPS[number].commands)
    assert all(text in output for text in STEPS[number].promised), output
    return output


def create_site(project: Project, site: Path, subnet: str) -> Path:
    doit = site / ".venv/bin/doit"
    doit.parent.mkdir(parents=True)
    doit.write_text(f'#!/bin/sh\nexec {shlex.join(project.command())} "$@"\n')
    doit.chmod(0o755)
    run(site, f".venv/bin/doit new . subnet={subnet} interface=eno1 controlPlanes=1 workers=0")
    edit(site / f"{site.name}.yaml", "operatingSystem: {type: none}", "access: {machineUsers: []}")  # saves time
    (site / "build").mkdir()
    (site / "build/downloads").symlink_to(DOWNLOADS)
    return site


def test_a_customer_builds_a_vendors_product_with_its_own_keys(warm_cache: None, module_path: Path) -> None:
    project = copy_project(module_path / "checkout")
    vendor = create_site(project, module_path / "shop", "192.168.10.0/24")
    StateFile(vendor / "sites.lock").update({name: StateFile(REMEMBERED).section(name) for name in PINS})
    charts.publish_image(module_path / "mirror", "registry.example/shop:1.0", b"the vendor's layer")
    (vendor / "product").mkdir()
    (vendor / "product/base.yaml").write_text(BASE)
    (vendor / "product/objects.yaml").write_text(OBJECT)
    follow(vendor, 2)
    digest = follow(vendor, 3, f"{STEPS[3].commands.strip()} mirror=../mirror").split()[-1]
    assert not (vendor / "shop.yaml.secrets").exists()

    customer = create_site(project, module_path / "fra1", "10.1.0.0/24")
    shutil.copytree(vendor / "product", customer / "product")
    follow(customer, 6)
    follow(customer, 7, STEPS[7].commands.replace("FILE", "../shop/build/shop-export.tar").replace("DIGEST", digest))

    assert {path.name for path in (customer / "product").iterdir()} == {"base.yaml", "objects.yaml"}
    assert StateFile(customer / "sites.lock").get("import", "sha256") == digest
    assert "registry.example/shop" in (customer / "build/fra1/payloads/control-plane-amd64.cdx.json").read_text()
    assert "intact" in run(customer, ".venv/bin/doit verify build/fra1")
