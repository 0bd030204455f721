"""Helm runs in a pod from a signed image, and reads a baked chart through the registry's Service."""

import shutil
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import yaml

from nodebake.builder.model.resources import resource
from tests.lab.harness import checks
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, install, run_steps, switched_on, wait_healthy
from tests.lab.harness.updates import WHOLE, carry
from tests.lab.harness.workload import write_image
from tests.support import upstream
from tests.support.builder.doit_runs import last_bundle
from tests.support.images.publisher import ENTRIES, SOURCE, Publisher

CLUSTER = "single"
PLANE = "only"
IMAGE = "registry.example/app:1"
CHART = "registry.example/charts/app"


@dataclass(frozen=True)
class Site:
    """The running cluster, its build host, and the registry outside."""

    lab: Lab
    bake: Baker
    publisher: Publisher

    def update(self, argument: str) -> None:
        self.lab.machine(PLANE).run(f"nodebake update {argument} --yes --canary=5 >&2", timeout=WHOLE)

    def newest_version(self, pod: str, image: str) -> str:
        """Return the chart's version as a new pod sees it."""
        url = yaml.safe_load(SOURCE)["spec"]["url"]
        container = {
            "name": "helm",
            "image": image,
            "imagePullPolicy": "Always",
            "command": ["/helm", "show", "chart", url, "--version=1.x", "--ca-file=/ca/ca.crt"],
            "volumeMounts": [{"name": "ca", "mountPath": "/ca"}],
        }
        volume = {"name": "ca", "configMap": {"name": "nodebake-registry"}}
        spec = {"restartPolicy": "OnFailure", "containers": [container], "volumes": [volume]}
        checks.apply(self.lab, resource("v1", "Pod", pod, namespace="kube-system", spec=spec))

        def version() -> str:
            output = self.lab.kubectl("logs", "-n=kube-system", pod).stdout
            print(output)
            return output.partition("\nversion: ")[2].partition("\n")[0]

        return self.lab.wait(version, BOOT, "Helm has read the chart")


def test_a_pod_reads_a_public_chart_across_an_update(bake: Baker, tmp_path: Path) -> None:
    with ExitStack() as stack:
        publisher = Publisher(tmp_path, stack)
        archive = write_image(tmp_path / "helm.tar", IMAGE, {"helm": upstream.helm().resolve()})
        publisher.push_image(f"oci-archive:{archive}", "app:1")
        publisher.sign("app:1", bundle=False)
        publisher.push_chart("1.0.0")
        publisher.sign("charts/app:1.0.0", bundle=True)
        publisher.push_chart("1.0.1")
        shutil.copy(tmp_path / "cosign.pub", bake.project.clusters)
        bake.write(CLUSTER, f"{ENTRIES}  - {{image: {CHART}:1.0.1, public: true}}", publisher.downloads)
        bake.run(CLUSTER)
        site = Site(stack.enter_context(switched_on(bake, CLUSTER)), bake, publisher)
        run_steps(site, start_a_pod_by_the_locked_digest, add_the_next_version, roll_back)


def start_a_pod_by_the_locked_digest(site: Site) -> None:
    install(site.lab)
    digest = site.bake.project.lock(CLUSTER).get("tags", IMAGE)
    assert site.newest_version("installed", f"{IMAGE}@{digest}") == "1.0.1"
    wait_healthy(site.lab.machine(PLANE))


def add_the_next_version(site: Site) -> None:
    site.publisher.push_chart("1.1.0")
    entries = f"{ENTRIES}  - {CHART}:1.0.1\n  - {{image: {CHART}:1.1.0, public: true}}"
    site.bake.write(CLUSTER, entries, site.publisher.downloads)
    site.bake.run(CLUSTER, "update")
    site.update(carry(site.lab.machine(PLANE), last_bundle(site.lab.build)))
    assert site.newest_version("updated", IMAGE) == "1.1.0"


def roll_back(site: Site) -> None:
    """Version 1.0.1 stays private, although the restored generation has published it."""
    site.update("rollback")
    assert site.newest_version("rolled-back", IMAGE) == "1.0.0"
