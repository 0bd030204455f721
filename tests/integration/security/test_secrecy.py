"""Build a cluster with every kind of secret. Only the secret store and the artifacts may contain secrets: no other
file, no output, and nothing in /proc."""

import base64
import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

import pyrage
import pytest
import yaml

from nodebake.builder.clusterfile import validation
from nodebake.builder.credentials import console_passwords, pki, site_key, store
from nodebake.builder.credentials.encryption import ENCRYPTED
from nodebake.builder.credentials.store import Secrets
from nodebake.builder.credentials.store_key import Key
from tests.conftest import ROOT, Project, copy_project
from tests.support.samples import SSH_KEY
from tests.support.security import stores
from tests.support.security.secret_values import PASSWORD, forms, values

pytestmark = pytest.mark.built
CLUSTER = f"""\
apiVersion: nodebake/v1
name: canary
kubernetes: {{etcd: {{topology: external}}, loadBalancer: nodes, virtualIP: 192.168.10.9}}
media: {{type: thin}}
access: {{sshHostKeys: baked, machineUsers: [{{name: admin, sshAuthorizedKeys: ["{SSH_KEY}"]}}]}}
extraObjects: [objects.yaml]
registries: [{{host: registry.example, username: robot, passwordFile: password, machinesPull: missing}}]
machineNetwork: {{subnet: 192.168.10.0/24, interface: eth0}}
nodes:
  - {{name: balancer-1, role: load-balancer, address: 192.168.10.5}}
  - {{name: control-1, role: control-plane, address: 192.168.10.11}}
  - {{name: worker-1, role: worker, address: 192.168.10.21}}
  - {{name: etcd-1, role: etcd, address: 192.168.10.31}}
"""
DEFECT = """\
def pack(files: object, **_: object) -> tuple[bytes, int]:
    raise IndexError
"""
# Files that may contain secrets. While a file is being written, its name begins with a dot.
MAY_CONTAIN_SECRETS = re.compile(
    r"project/(recipes/clusters/(password|objects\.yaml)"
    r"|build/canary/(nodes/\.?(balancer|control|worker|etcd)-1\.tar|seeds/\.?(balancer|control|worker|etcd)-1\.iso"
    r"|\.?admin\.conf)(\.\w+)?)"
)


@dataclass
class Watch:
    """Records command lines and environments of a process and all its children, as /proc shows them."""

    seen: set[bytes] = field(default_factory=set)
    processes: set[int] = field(default_factory=set)

    def record(self, process: subprocess.Popen[bytes]) -> None:
        while process.poll() is None:
            for number in self._family(process.pid):
                self.processes.add(number)
                for name in ("cmdline", "environ"):
                    try:
                        self.seen.add(Path(f"/proc/{number}/{name}").read_bytes())
                    except OSError:
                        continue
            time.sleep(0.005)

    def _family(self, number: int) -> Iterator[int]:
        yield number
        try:
            texts = [path.read_text() for path in Path(f"/proc/{number}/task").glob("*/children")]
        except OSError:  # the process has ended
            return
        for child in " ".join(texts).split():
            yield from self._family(int(child))


@dataclass
class BuildHost:
    """A project in a folder that also contains the home and temporary folders of all programs."""

    folder: Path
    project: Project
    key: Path | None  # opens the secret store in place of the site key
    watch: Watch = field(default_factory=Watch)
    runs: int = 0

    @property
    def store(self) -> Path:
        return self.project.clusters / "canary.yaml.secrets"

    def doit(self, *words: str) -> int:
        """Run doit and return its exit code. Output and events are in the folders run-1, run-2 ..."""
        self.runs += 1
        run = self.folder / f"run-{self.runs}"
        run.mkdir()
        options = ["cluster=recipes/clusters/canary.yaml", *([f"key={self.key}"] if self.key else [])]
        homes = {"HOME": "home", "TMPDIR": "tmp", "XDG_CACHE_HOME": "home", "XDG_RUNTIME_DIR": "home"}
        environment = {**os.environ, **{name: str(self.folder / folder) for name, folder in homes.items()}}
        with (run / "output").open("wb") as out:
            process = subprocess.Popen(
                [sys.executable, "-B", ROOT / "tests/support/builder/spy.py", run, *words, *options],
                cwd=self.project.root,
                env=environment,
                stdout=out,
                stderr=subprocess.STDOUT,
            )
            watching = threading.Thread(target=self.watch.record, args=(process,))
            watching.start()
            process.wait()
            watching.join()
        return process.returncode

    def output(self, run: int) -> str:
        return (self.folder / f"run-{run}" / "output").read_text()

    def events(self, kind: str) -> Iterator[tuple[Path, str]]:
        """Yield (folder of the run, rest of the line) of every event of this kind."""
        for number in range(1, self.runs + 1):
            run = self.folder / f"run-{number}"
            for line in (run / "events").read_text(errors="surrogateescape").splitlines():
                if line.startswith(f"{kind} "):
                    yield run, line.removeprefix(f"{kind} ")

    def removed(self) -> dict[Path, Path]:
        """Return the removed files: path of the copy -> original path."""
        events = ((run / "kept", text.partition(" ")) for run, text in self.events("kept"))
        return {folder / number: Path(path) for folder, (number, _, path) in events}

    @property
    def cache(self) -> Path:
        return (self.project.root / "build/downloads").resolve()

    @property
    def secrets(self) -> Secrets:
        now = datetime.now(UTC)
        cluster = validation.load(self.project.clusters / "canary.yaml", now=now)
        return store.open(self.store, cluster, now=now, generate=False, key=Key(self.key or stores.key_of(self.store)))

    def needles(self) -> list[bytes]:
        """Return a part of each secret in every encoding, without line breaks, to search for."""
        secrets = self.secrets
        objects = yaml.safe_load((self.project.clusters / "objects.yaml").read_text())
        parts = [*values(secrets).values(), objects["stringData"]["password"].encode()]
        for machine in secrets.tokens:
            [password] = secrets.console_passwords(machine)
            password_hash = console_passwords.hashed(password, f"{secrets.cluster_id} {machine}")
            parts += [password.encode(), password_hash.rpartition("$")[2].encode()]
        pairs = (secrets.service_account, secrets.signing)
        keys = [*(pair.private_pem for pair in pairs), *(pair.key_pem for pair in secrets.authorities.values())]
        # In PKCS #8 for P-256, the secret begins after 48 characters of base64. In OpenSSH's format, it is after the
        # public key.
        parts += [key.splitlines()[1][44:] for key in (*keys, *secrets.leaf_keys.values())]
        parts += [key.private.splitlines()[4][10:34] for key in secrets.ssh_host_keys.values()]
        lines = [max(re.split(rb"[\n\0]", form), key=len) for value in parts for form in forms(value)]
        assert len(parts) > 40 and min(map(len, lines)) > 6
        return lines


@pytest.fixture(scope="module", params=["default", pytest.param("own-key", marks=pytest.mark.gate)])
def build_host(warm_cache: None, module_path: Path, request: pytest.FixtureRequest) -> BuildHost:
    """A build host after one build that worked, one that failed by a defect, and one with a damaged secret store.

    default: all machines. own-key: one machine and admin.conf, with a store that was encrypted before the first build.
    """
    folder: Path = module_path / request.param
    for name in ("project", "home", "tmp"):
        (folder / name).mkdir(parents=True)
    key = folder / "key" if request.param == "own-key" else None
    result = BuildHost(folder, copy_project(folder / "project"), key)
    result.project.remember("canary")
    clusters = result.project.clusters
    (clusters / "canary.yaml").write_text(CLUSTER)
    (clusters / "password").write_text(f"{PASSWORD}\n")
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "own"}}
    data = {"password": base64.b64encode(os.urandom(24)).decode()}
    (clusters / "objects.yaml").write_text(yaml.safe_dump({**secret, "stringData": data}))
    if key is not None:
        key.write_text(str(pyrage.x25519.Identity.generate()))
        key.chmod(0o600)
        assert result.doit("encrypt") == 0, result.output(1)
    words = ["node:worker-1", "admin"] if key is not None else []
    assert result.doit(*words) == 0, result.output(result.runs)
    result.project.share_choices("canary")

    for tarball in (result.project.root / "build/canary/nodes").iterdir():
        tarball.unlink()
    (result.project.root / "build/canary/admin.conf").unlink()
    broken = result.project.root / "recipes/nodebake/builder/formats/targz.py"
    broken.write_text(f"{broken.read_text()}\n\n{DEFECT}")
    assert result.doit("node:worker-1") != 0
    damaged = result.store / ENCRYPTED
    content = damaged.read_bytes()
    damaged.write_bytes(content[:-9])
    assert result.doit("node:worker-1") != 0
    damaged.write_bytes(content)
    return result


def containing(needles: list[bytes], paths: list[Path], patterns: Path) -> set[Path]:
    """Return the files that contain a needle. patterns: a temporary file for grep."""
    patterns.write_bytes(b"\n".join(needles))
    names = b"\0".join(os.fsencode(path) for path in paths)
    # -s: ignore files that no longer exist. Another build may be using the same download cache.
    command = ["xargs", "-0r", "grep", "-slZaF", "-f", str(patterns), "--"]
    done = subprocess.run(command, input=names, env={**os.environ, "LC_ALL": "C"}, capture_output=True)
    assert not done.stderr, done.stderr
    return {Path(os.fsdecode(name)) for name in filter(None, done.stdout.split(b"\0"))}


def test_failures_are_reported(build_host: BuildHost) -> None:
    defect, damage = (build_host.output(run) for run in (build_host.runs - 1, build_host.runs))
    assert "Traceback" in defect and "IndexError" in defect
    assert " damaged" in damage and "Traceback" not in damage


def test_only_the_artifacts_contain_secrets(build_host: BuildHost, tmp_path: Path) -> None:
    """Check removed files, doit's database, all output and each program's command line too."""
    payloads = build_host.project.root / "build/canary/payloads"  # compressed: test_artifacts.py checks their content
    files = [path for path in build_host.folder.rglob("*") if path.is_file() and not path.is_symlink()]
    files = [path for path in files if not (path.parent == payloads and path.suffix == ".iso")]
    assert any(path.name.startswith(".state.db") for path in files)
    files += recent_cache_files(build_host)
    removed = build_host.removed()
    assert len(removed) > 3
    hits = {removed.get(path, path) for path in containing(build_host.needles(), files, tmp_path / "needles")}
    places = {path.relative_to(build_host.folder).as_posix() for path in hits}
    assert {place for place in places if not MAY_CONTAIN_SECRETS.fullmatch(place)} == set()
    assert build_host.project.clusters / "password" in hits, "the search works"


def recent_cache_files(build_host: BuildHost) -> Iterator[Path]:
    """Yield the cache's files that were written since the test began. Other builds may remove files at any time."""
    began = (build_host.project.clusters / "canary.yaml").stat().st_mtime
    for folder, _, names in os.walk(build_host.cache):
        for name in names:
            path = Path(folder, name)
            with suppress(FileNotFoundError):
                if path.is_file() and path.stat().st_mtime > began:
                    yield path


def test_nothing_is_written_outside_the_project(build_host: BuildHost) -> None:
    written = [Path(path) for _, path in build_host.events("written")]
    assert len(written) > 20
    key_folder = Path(os.environ.get("XDG_STATE_HOME", Path.home() / ".local/state"), "nodebake")
    inside = (
        build_host.folder,
        build_host.cache,
        key_folder,
        site_key.directory(),
        Path("/dev/null"),
        Path("/dev/tty"),
    )
    assert [path for path in written if not any(path.is_relative_to(place) for place in inside)] == []


def test_proc_shows_no_secret(build_host: BuildHost) -> None:
    """/proc is read as often as possible. The test above also checks the command line of each program."""
    assert len(build_host.watch.processes) > 3, "the builds and at least one child process"
    assert len(list(build_host.events("subprocess.Popen"))) > 3
    seen = b"\n".join(build_host.watch.seen)
    assert b"canary.yaml" in seen and b"TMPDIR=" in seen
    assert [needle for needle in build_host.needles() if needle in seen] == []


def test_the_search_finds_a_leaked_secret(build_host: BuildHost, tmp_path: Path) -> None:
    """The search must find a secret in each of these encodings."""
    token = build_host.secrets.tokens["worker-1"].bearer.encode()
    key = build_host.secrets.authorities["kubernetes"].key_pem
    leaks = {
        tmp_path / str(at): text
        for at, text in enumerate((token, base64.b64encode(token), key, pki.private_number(key).hex().encode()))
    }
    for path, text in leaks.items():
        path.write_bytes(b"one line\nMORE=" + text + b"\n")
    assert containing(build_host.needles(), list(leaks), tmp_path / "needles") == set(leaks)
