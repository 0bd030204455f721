"""sshd and the CIS benchmark, on an installed machine with the operating system image."""

from collections import Counter

from tests.lab.harness.scenario import Baker, check_status_fits, install, report, switched_on
from tests.lab.harness.updates import WHOLE, carry
from tests.lab.harness.virtual import access
from tests.lab.security import openscap
from tests.support.builder.doit_runs import last_bundle


def test_sshd_follows_the_accounts_and_openscaps_findings_are_explained(bake: Baker) -> None:
    openscap.obtain()
    file = bake.write("single")
    with_account = file.read_text()
    without_accounts = with_account.replace(access(), "")
    file.write_text(without_accounts)
    bake.run("single")
    with switched_on(bake, "single") as lab:
        install(lab)
        machine = lab.machine("only")

        def update(text: str, *options: str) -> None:
            file.write_text(text)
            bake.run("single", *options, "update")
            machine.run(f"nodebake update {carry(machine, last_bundle(lab.build))} --yes", timeout=WHOLE)

        def listeners() -> str:
            return machine.run("ss --no-header --listening --tcp sport = :22").stdout

        assert not listeners()
        update(with_account)
        machine.wait(listeners, 60, "sshd listens")
        check_status_fits(machine)
        results = openscap.scan(machine)
        report(str(Counter(results.values())))
        update(without_accounts, "accept=access.machineUsers")
        machine.wait(lambda: not listeners(), 60, "sshd has stopped")
        assert machine.run("systemctl is-active ssh", check=False).stdout != "failed\n"
        openscap.assert_explained(results)
