"""Follow the how-to for a company's root on a running cluster, and then rotate the CAs without new endorsements."""

from typing import NamedTuple

from tests.conftest import Project
from tests.lab.harness import updates
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import Baker, install, run_steps, switched_on, wait_healthy
from tests.support.builder.cluster_files import edit
from tests.support.security.endorsements import CHECK, ROOT_ONLY, SIGN, WITH_ANSWERS, create_company, shell


class Site(NamedTuple):
    lab: Lab
    project: Project

    def update(self, *lines: str) -> None:
        machine = self.lab.machine("only")
        bundle = updates.carry(machine, updates.build(self.lab, self.project, *lines))
        machine.run(f"nodebake update {bundle} --yes --canary=10", timeout=updates.WHOLE)
        wait_healthy(machine)

    def verifies(self, port: int, options: str = "") -> bool:
        command = CHECK.strip().replace(":6443", f":{port} {options}")
        return "Verification: OK" in self.lab.machine("only").run(f"cd /root && {command} 2>&1", check=False).stdout


def test_a_running_cluster_moves_under_the_companys_root(bake: Baker) -> None:
    with switched_on(bake, "single") as lab:
        install(lab)
        run_steps(Site(lab, bake.project), get_endorsements, install_endorsements, rotate_without_new_endorsements)


def get_endorsements(site: Site) -> None:
    file = site.lab.cluster.file
    create_company(file.parent)
    edit(file, ROOT_ONLY)
    site.project.doit(f"cluster={file}", "admin")
    shell(file.parent, f"cp {site.lab.build}/ca-requests/*.csr .\n{SIGN}")
    for name in ("company-root.crt", "kubelet-serving.crt"):
        updates.carry(site.lab.machine("only"), file.with_name(name))
    assert not site.verifies(6443)


def install_endorsements(site: Site) -> None:
    site.update(WITH_ANSWERS)
    assert "endorsement-etcd.pem" in site.lab.machine("only").run("nodebake status --json", check=False).stdout
    assert not [port for port in (6443, 6444, 2379) if not site.verifies(port)]
    site.lab.machine("only").run("cd /root && cat company-root.crt kubelet-serving.crt >scanner.crt")
    assert site.verifies(10250, "-CAfile scanner.crt")


def rotate_without_new_endorsements(site: Site) -> None:
    site.project.doit("rekey", "ca", f"cluster={site.lab.cluster.file}")
    site.update()
    assert not site.verifies(6443)
    assert "endorsement" not in site.lab.machine("only").run("ls /etc/nodebake").stdout
