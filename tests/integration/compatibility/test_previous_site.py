"""The working tree continues a site that the code of the previous release has created."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from nodebake.builder.credentials import encryption
from nodebake.builder.site import history, site_version
from nodebake.protocol.updates import ancestry, facts
from nodebake.protocol.updates.facts import Topic
from nodebake.protocol.updates.rotation import KINDS
from tests.support.builder.build_host import FILE, Host
from tests.support.compatibility.previous_release import PREVIOUS

pytestmark = pytest.mark.slow

WITH_WORKER = f"{FILE}  - {{name: worker-1, role: worker, address: 192.168.10.21}}\n"
RECORDS = ("cluster.json", "last-build.id", "last-build.json")  # the store's files that a build may change
# Runs in the previous release's source. The site gets three generations, and the last one rotates all shared keys.
# The imports name modules and helpers as that release does.
PROGRAM = """\
import json, shutil, sys
from pathlib import Path
from nodebake.builder.commands import main
from nodebake.builder.site import history
from nodebake.protocol.descent import Head
from tests.support.build_host import Host

folder = Path(sys.argv[1])
host = Host(folder / "encrypted")
file = host.root / "ha.yaml"
host.record(file)
for names in (["worker-1", "admin.conf"], ["ca", "service-account", "encryption"]):
    main.rekey(host.create_build(file), names)
    build = host.record(file)
recorded = history.recorded(build)
summary = {
    "cluster": build.secrets.cluster_id,
    "administrator": build.secrets.admin_user("admin"),
    "generations": [record.generation for record in recorded.records],
    "head": Head(recorded.lineage, recorded.facts).to_json(),
}
(folder / "summary.json").write_text(json.dumps(summary))
host = Host(shutil.copytree(host.root, folder / "plain", ignore=shutil.ignore_patterns("build")))
main.decrypt(host.create_build(host.root / "ha.yaml"))
"""


@pytest.fixture(scope="module")
def previous(module_path: Path) -> Path:
    """A directory with the sites `plain` and `encrypted`, and the summary that the previous release has written.

    The site key is where that release has saved it.
    """
    source = module_path / "source"
    PREVIOUS.extract(source)
    (module_path / "encrypted").mkdir()
    (module_path / "encrypted/ha.yaml").write_text(WITH_WORKER)
    environment = {**os.environ, "PYTHONPATH": str(source / "recipes")}
    subprocess.run([sys.executable, "-c", PROGRAM, module_path], cwd=source, env=environment, check=True)
    return module_path


def secrets_in(store: Path) -> dict[Path, bytes]:
    files = [path for path in store.rglob("[!.]*") if path.is_file() and path.name not in RECORDS]
    return {path.relative_to(store): path.read_bytes() for path in files}


@pytest.mark.parametrize("site", ["plain", "encrypted"])
def test_a_site_keeps_its_keys_its_cluster_id_and_its_generation_ids(previous: Path, site: str, tmp_path: Path) -> None:
    summary = json.loads((previous / "summary.json").read_text())
    running = ancestry.Head.parse(summary["head"])
    assert running and facts.built_with(running.facts) == PREVIOUS.version
    host = Host(shutil.copytree(previous / site, tmp_path / site, ignore=shutil.ignore_patterns("build")))
    file = host.file("ha.yaml", f"{WITH_WORKER}kubelet: {{maxPods: 90}}\n")

    site_version.check(file, set())
    build = host.record(file)

    recorded = history.recorded(build)
    assert build.secrets.cluster_id == summary["cluster"]
    assert build.secrets.admin_user("admin") == summary["administrator"]
    assert [list(record.generation) for record in recorded.records[:-1]] == summary["generations"]
    assert ancestry.relation(recorded.lineage, running.lineage) == ancestry.Relation.DESCENDANT
    assert recorded.facts[Topic.KEYS].items() >= running.facts[Topic.KEYS].items()
    for topic in (Topic.MACHINES, Topic.CREDENTIALS, facts.REVOKED):
        assert recorded.facts[topic] == running.facts[topic]
    if site == "encrypted":
        encryption.decrypt(build.store_dir, build.key)
    old_secrets = secrets_in(previous / "plain/ha.yaml.secrets")
    assert Path("backup.key") in old_secrets
    assert old_secrets.items() <= secrets_in(build.store_dir).items()
    build.rekey((), KINDS)
    assert build.secrets.retired_backup_keys == old_secrets[Path("backup.key")] != build.secrets.backup_key
