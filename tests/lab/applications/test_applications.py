"""Bake the unchanged manifests of real applications into a default cluster, and use the applications."""

import json
from pathlib import Path

from nodebake.builder.model.resources import resource
from tests.lab.applications import third_party
from tests.lab.harness import checks
from tests.lab.harness.checks import get
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, install, run_steps, status, switched_on
from tests.lab.harness.updates import WHOLE, copy_tarball, wait_message

CLUSTER = "applications"


def test_real_applications_are_baked_and_run(bake: Baker, tmp_path: Path) -> None:
    """podinfo and PostgreSQL run. cert-manager and kube-prometheus are applied, but their images are empty."""
    running = tmp_path / "running"
    applied = tmp_path / "applied"
    for folder in (running, applied):
        folder.mkdir()
    third_party.kube_prometheus_manifests(applied)
    third_party.cert_manager_manifests(applied)
    third_party.empty_images(applied)
    third_party.podinfo(running)
    third_party.postgresql(running)
    bake_folder(bake, running)
    with switched_on(bake, CLUSTER) as lab:
        install(lab)
        run_steps(lab, wait_applied, ask_podinfo, replace_the_pod_of_postgresql, checks.check_no_image_was_pulled)
        pull_a_baked_image(lab)
        apply_kube_prometheus_and_cert_manager(lab, bake, applied)


def bake_folder(bake: Baker, folder: Path) -> str:
    """Bake the cluster with all images and manifests of a folder. Return doit's output."""
    images = sorted(map(str, folder.glob("*.tar")))
    manifests = sorted(map(str, folder.glob("*.yaml")))
    bake.write(CLUSTER, f"images: {images}", f"extraObjects: {manifests}", "acknowledgedWarnings: [no-backup-target]")
    return bake.run(CLUSTER)


def wait_applied(lab: Lab) -> None:
    plane = lab.machine("control-1")
    lab.wait(lambda: status(plane)["cluster_objects"].endswith("is applied"), BOOT, "all objects are applied")


def ask_podinfo(lab: Lab) -> None:
    """The autoscaler must start a second pod, because that is its minimum."""
    checks.wait_pods(lab, "app.kubernetes.io/name=podinfo", 2)
    url = f"http://{get(lab, 'service', 'podinfo')['spec']['clusterIP']}:9898/version"
    answer = lab.wait(lambda: checks.fetch_from_machine(lab, "control-1", url), 60, "podinfo answers")
    assert json.loads(answer)["version"] == "6.9.2"


def pull_a_baked_image(lab: Lab) -> None:
    """The lab has no other registry, so the control plane must answer."""
    spec = checks.wait_pods(lab, "app.kubernetes.io/name=podinfo", 2)[0]["spec"]
    lab.kubectl(
        "run",
        "always",
        f"--image={spec['containers'][0]['image']}",
        "--image-pull-policy=Always",
        "--command",
        "--",
        *spec["containers"][0]["command"],
    )
    checks.wait_phase(lab, "always", "Running")
    lab.kubectl("delete", "pod", "always", "--now")


def replace_the_pod_of_postgresql(lab: Lab) -> None:
    psql = ("exec", "deploy/postgresql", "--", "psql", "postgres://notes:notes@postgresql", "-Atc")
    lab.wait(lambda: lab.kubectl(*psql, "CREATE TABLE notes AS SELECT 'kept'"), 180, "the database answers")
    lab.kubectl("delete", "pods", "--selector=app=postgresql")
    assert lab.wait(lambda: lab.kubectl(*psql, "TABLE notes").stdout, 120, "the new pod answers") == "kept\n"


def apply_kube_prometheus_and_cert_manager(lab: Lab, bake: Baker, folder: Path) -> None:
    assert "node-exporter cannot run in this namespace" in bake_folder(bake, folder)
    namespace = resource("v1", "Namespace", "monitoring", labels={"pod-security.kubernetes.io/enforce": "privileged"})
    (folder / "z-namespace.yaml").write_text(json.dumps(namespace))
    assert "cannot run" not in bake_folder(bake, folder)
    machine = lab.machine("control-1")
    machine.run("nodebake", "apply", copy_tarball(machine, lab.build / "nodes/control-1.tar"), timeout=BOOT)
    assert not lab.kubectl("get", "namespace/monitoring", "--ignore-not-found").stdout, "objects wait for a plan"
    output = machine.run("nodebake update reapply --yes --timeout=150 2>&1", check=False, timeout=WHOLE).stdout
    assert "resume --force" in output, output  # pods with empty images never become ready
    machine.run("nodebake update resume --force")
    wait_message(machine, "finished")
    wait_applied(lab)
    assert get(lab, "-n=monitoring", "prometheus/k8s")["spec"]["replicas"] == 2
    assert "v1.11.5" in get(lab, "-n=cert-manager", "deploy/cert-manager")["metadata"]["labels"].values()
    lab.wait(
        lambda: checks.items(lab, "pods", "-A", "-l=app.kubernetes.io/name=node-exporter"), 60, "pods are admitted"
    )
