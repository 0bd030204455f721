"""Run `save` or `check` for backups.py, with the version of Nodebake that is on the PYTHONPATH."""

import importlib
import importlib.util
import json
import sys
import uuid
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

from nodebake.agent.host.system import System
from nodebake.agent.kube import masters
from nodebake.agent.kube.client import Api
from nodebake.agent.kube.client_certificates import Authority, Identity


def main(command: str, root: str, server: str, pki: str, programs: str) -> None:
    is_0_5 = importlib.util.find_spec("nodebake.agent.backup") is None
    save = importlib.import_module("nodebake.agent.volumes.save" if is_0_5 else "nodebake.agent.backup.save")
    nodes = importlib.import_module("tests.support.volume_nodes" if is_0_5 else "tests.support.backup.volume_nodes")
    authority = Authority(Path(pki, "kubernetes-ca.crt"), Path(pki, "kubernetes-ca.key"))

    def connect(_: System, user: str) -> closing[Api]:
        identity = Identity(authority, Path(root, f"{uuid.uuid4()}.pem"), user, "system:masters")
        return closing(Api(server, authority.certificate, identity))

    vars(masters)["connect"] = connect
    nodes.install(SimpleNamespace(setattr=setattr), Path(root), json.loads(programs))
    system = System(Path(root))
    if command == "check":
        problems = save.check(system)
    else:
        problems = [outcome.describe() for outcome in save.save(system) if outcome.problem]
    sys.exit("\n".join(problems) or 0)


if __name__ == "__main__":
    main(*sys.argv[1:])
