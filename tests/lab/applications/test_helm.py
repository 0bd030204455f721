"""Install, upgrade, roll back and uninstall upstream's Helm charts."""

import json
from pathlib import Path

from nodebake.builder.model.resources import resource
from nodebake.protocol.types import Json
from tests.lab.applications import third_party
from tests.lab.harness import checks
from tests.lab.harness.checks import get, items
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, install, status, switched_on
from tests.lab.harness.updates import WHOLE, build, carry
from tests.support import upstream
from tests.support.applications import widgets
from tests.support.applications.charts import package

CLUSTER = "applications"
NEW_WORKER = 'pools: [{name: new, role: worker, count: 1, firstAddress: 192.168.10.31, macs: ["52:54:00:00:10:1f"]}]'


def test_podinfo_and_cert_manager_are_installed_upgraded_and_uninstalled(bake: Baker, tmp_path: Path) -> None:
    """The installation of cert-manager ends with a hook that waits for its webhook."""
    third_party.cert_manager_images(tmp_path)
    for version in ("6.9.1", "6.9.2"):
        third_party.podinfo_image(tmp_path / f"podinfo-{version}.tar", version)
    write_widgets(tmp_path, widgets.OLD)
    bake.write(CLUSTER, images(tmp_path, without="6.9.2"), charts(tmp_path, "6.9.1", replicas=1))
    bake.run(CLUSTER)
    with switched_on(bake, CLUSTER) as lab:
        install(lab)
        plane = lab.machine("control-1")
        lab.wait(
            lambda: deployed(lab) == {"cert-manager": "1", "podinfo": "1", "widgets": "1"}, BOOT, "all are installed"
        )
        wait_podinfo(lab, "6.9.1")
        old_image = get(lab, "deploy/podinfo")["spec"]["template"]["spec"]["containers"][0]["image"]
        issue_certificate(lab, "installed")

        write_widgets(tmp_path, widgets.NEW)
        bundle = build(lab, bake.project, images(tmp_path, without="6.9.1"), charts(tmp_path, "6.9.2", replicas=2))
        plane.run(f"nodebake update {carry(plane, bundle)} --yes", timeout=WHOLE)
        assert deployed(lab) == {"cert-manager": "2", "podinfo": "2", "widgets": "2"}
        assert get(lab, "-n=cert-manager", "deploy/cert-manager")["spec"]["replicas"] == 2
        wait_podinfo(lab, "6.9.2")
        issue_certificate(lab, "upgraded")
        checks.check_no_image_was_pulled(lab)

        checks.apply(lab, widgets.red_widget())

        write_widgets(tmp_path, widgets.OLD)
        bundle = build(lab, bake.project, NEW_WORKER)  # changes credentials, but no software or setting
        command = f"nodebake update {carry(plane, bundle)} --yes"
        assert "loses the field .spec.colour of v1" in plane.run(command, check=False, timeout=WHOLE).stderr
        assert get(lab, "widget/one")["spec"]["colour"] == "red"
        plane.run(f"{command} --accept-loss widgets.shop.test", timeout=WHOLE)
        roll_back_podinfo(lab, old_image)

        bundle = build(lab, bake.project, "helmCharts: []")
        plane.run(f"nodebake update {carry(plane, bundle)} --yes", timeout=WHOLE)
        lab.wait(lambda: not items(lab, "secrets", "-A", "-l=owner=helm"), BOOT, "all releases are uninstalled")
        assert get(lab, "widget/one")["spec"] == {"size": "1"}
        assert not items(lab, "deployments", "-A", "-l=app.kubernetes.io/managed-by=Helm")
        lab.wait(lambda: "Helm" not in str(status(plane)["warnings"]), 60, "nothing remains to be done")


def roll_back_podinfo(lab: Lab, old_image: str) -> None:
    """Run `helm rollback` after the nodes have deleted the old image, as the kubelet does with unpinned images."""
    for machine in lab.machines.values():
        machine.run(f"/opt/nodebake/current/bin/crictl rmi {old_image}")
    plane = lab.machine("control-1")
    plane.run(f"/opt/nodebake/current/bin/helm --kubeconfig={carry(plane, lab.admin_conf)} rollback podinfo 1")
    wait_podinfo(lab, "6.9.1")
    assert any(event["reason"] == "Pulling" and old_image in event["message"] for event in items(lab, "events"))


def write_widgets(folder: Path, schema: Json) -> None:
    package(folder / "widgets.tgz", files={"crds/widgets.json": json.dumps(widgets.definition(v1=schema))})


def images(folder: Path, *, without: str) -> str:
    """Return the line of the cluster file with all images except one version of podinfo."""
    return f"images: {sorted(str(path) for path in folder.glob('*.tar') if path.name != f'podinfo-{without}.tar')}"


def charts(folder: Path, podinfo_version: str, *, replicas: int) -> str:
    """Return the line of the cluster file with all charts."""
    values = folder / "values.json"
    values.write_text(json.dumps({"installCRDs": True, "replicaCount": replicas}))
    podinfo = upstream.file(f"charts/podinfo-{podinfo_version}.tgz")
    cert_manager = upstream.file(third_party.CERT_MANAGER_CHART)
    entries = [
        {"name": "podinfo", "chart": str(podinfo)},
        {"name": "cert-manager", "namespace": "cert-manager", "chart": str(cert_manager), "valuesFile": str(values)},
        {"name": "widgets", "chart": str(folder / "widgets.tgz")},
    ]
    return f"helmCharts: {json.dumps(entries)}"


def deployed(lab: Lab) -> dict[str, str]:
    """Return name -> revision of the deployed releases."""
    secrets = items(lab, "secrets", "-A", "-l=owner=helm,status=deployed")
    return {secret["metadata"]["labels"]["name"]: secret["metadata"]["labels"]["version"] for secret in secrets}


def issue_certificate(lab: Lab, name: str) -> None:
    spec = {"secretName": name, "dnsNames": [f"{name}.example.internal"], "issuerRef": {"name": "self-signed"}}
    checks.apply(
        lab,
        resource("cert-manager.io/v1", "Issuer", "self-signed", spec={"selfSigned": {}}),
        resource("cert-manager.io/v1", "Certificate", name, spec=spec),
    )
    lab.wait(lambda: checks.condition(get(lab, "certificate", name), "Ready"), BOOT, "the certificate is issued")


def wait_podinfo(lab: Lab, version: str) -> None:
    def has_version() -> bool:
        [pod] = checks.wait_pods(lab, "app.kubernetes.io/name=podinfo", 1)
        return bool(pod["spec"]["containers"][0]["image"].endswith(version))

    lab.wait(has_version, BOOT, f"podinfo {version} is Ready")
