"""Root's generated password, typed at the console of a container."""

import os
import re

from nodebake.builder.lab import host
from tests.lab.harness import checks
from tests.lab.harness.container import Container
from tests.lab.harness.scenario import BOOT, Baker, switched_on, wait_console, wait_healthy
from tests.lab.harness.updates import WHOLE, carry
from tests.lab.harness.virtual import access
from tests.support.builder.cluster_files import merged
from tests.support.builder.doit_runs import last_bundle

PERMISSIVE_SSHD = "PasswordAuthentication yes\nKbdInteractiveAuthentication yes\nPermitRootLogin yes\n"


class WithKeyboard(Container):
    """A container whose console reads from a pipe."""

    def _boot(self):
        os.mkfifo(self._folder / "keyboard")
        command = ["--console=interactive" if word == "--console=read-only" else word for word in super()._boot()]
        return ["sh", "-c", 'exec "$@" <>"$0"', self._folder / "keyboard", *command]

    def type(self, line, *answers):
        """Type a line, and return the first of the answers that the console then shows."""
        start = len(self.console)
        (self._folder / "keyboard").write_text(f"{line}\r")
        return self.wait(lambda: next((text for text in answers if text in self.console[start:]), ""), 60, answers[0])

    def log_in(self, password):
        """Return whether root gets a shell."""
        wait_console(self, "login: ")
        self.type("root", "Password: ")
        return self.type(password, ":~# ", "login: ") == ":~# "

    def log_out(self):
        self.type("exit", "login: ")

    def accepts_over_ssh(self, user, password):
        self.run("cat >/root/askpass && chmod 700 /root/askpass", stdin=f"#!/bin/sh\necho {password}\n")
        ssh = f"SSH_ASKPASS=/root/askpass SSH_ASKPASS_REQUIRE=force ssh -o StrictHostKeyChecking=no {user}@127.0.0.1"
        result = self.run(f"{ssh} true", check=False)
        assert result.returncode == 0 or "Permission denied" in result.stderr, result.stderr
        return result.returncode == 0

    def listens_for_ssh(self):
        return bool(self.run("ss --no-header --listening --tcp sport = :22").stdout)


def reveal(bake):
    return re.findall("(?m)^[a-z]{24}$", bake.run("single", "reveal", "only"))


def test_root_logs_in_at_the_console_and_never_over_ssh(bake: Baker) -> None:
    file = bake.write("single")
    without_accounts = file.read_text().replace(access(), "")
    file.write_text(without_accounts)
    bake.run("single")
    [password] = reveal(bake)
    with switched_on(bake, "single", WithKeyboard) as lab:
        machine = lab.machine("only")
        machine.write("/etc/passwd", machine.read("/etc/passwd") + "other:x:801:801::/:/bin/false\n")
        machine.power_on()
        wait_console(machine, "First boot tries again")
        assert machine.log_in(password), "first boot has failed, because another user has one of Nodebake's IDs"
        machine.type("userdel other && groupadd admin && echo user $(id -u)", "user 0")
        machine.log_out()
        wait_healthy(machine)
        assert not machine.listens_for_ssh()
        password_hash = machine.read("/etc/nodebake/console-password").strip()
        assert password_hash in machine.read("/etc/shadow")
        public = machine.run("cat /etc/passwd*; grep -rah '' /var/log/cloud-init* /var/lib/cloud").stdout
        assert not any(secret in text for secret in (password, password_hash) for text in (public, machine.journal))

        own_hash = host.run(["openssl", "passwd", "-6", "chosen"]).stdout.strip()
        (bake.project.clusters / "sshd.conf").write_text(PERMISSIVE_SSHD)
        account = f'access: {{machineUsers: [{{name: admin, passwordHash: "{own_hash}"}}]}}'
        sshd = "operatingSystem: {files: [{path: /etc/ssh/sshd_config.d/site.conf, source: sshd.conf}]}"
        file.write_text(merged(without_accounts, account, sshd))
        bake.run("single", "rekey", "only")
        new_password, old_password = reveal(bake)
        assert old_password == password
        bake.run("single", "update", "node")
        plan = machine.run(f"nodebake update {carry(machine, last_bundle(lab.build))} --yes", timeout=WHOLE).stdout
        assert "changed users: root" in plan
        machine.wait(machine.listens_for_ssh, 60, "sshd listens")
        assert machine.accepts_over_ssh("admin", "chosen")
        assert not machine.accepts_over_ssh("root", new_password)
        assert not machine.log_in(old_password)
        assert machine.log_in(new_password)
        machine.type("kubectl get nodes", "control-plane")

    with switched_on(bake, "single") as lab:  # now cloud-init creates the account, and not the agent
        machine = lab.machine("only")
        machine.write("/etc/group", machine.read("/etc/group") + "admin:x:117:\n")
        machine.power_on()
        checks.wait_machine_installed(machine, BOOT)
        assert "gid=117(admin)" in machine.run("id admin").stdout
        assert "creating the account admin" not in machine.journal
