"""The programs of rollout.py. Each runs in its own process, with the agent of a control plane in a folder."""

import json
import re
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

from nodebake.agent.content.client import local_client
from nodebake.agent.host.system import System
from nodebake.agent.update import service
from nodebake.agent.update.command.control import modify
from nodebake.agent.update.command.offer import require_offer, wait_until_prepared
from nodebake.agent.update.coordinator import transitions
from nodebake.agent.update.coordinator.main import Coordinator
from nodebake.agent.update.coordinator.rollout_configmap import RolloutConfigMap
from nodebake.protocol import paths
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.rollout import Rollout
from nodebake.protocol.updates.target import Build, ClusterTarget


def coordinate(name: str) -> None:
    service._repeat("coordinate cluster updates", Coordinator(System(), name, local_client(30)).reconcile)


def start(fields: str) -> None:
    """Offer a rollout and start it, as `nodebake update` does. Print the peak memory of this process, in bytes."""
    config_map = RolloutConfigMap(System(), Path(paths.UPDATE_RUNTIME))
    offer = Rollout(started=time.time(), **json.loads(fields))
    offer = replace(offer, target=ClusterTarget.first(Build(Generation(offer.generation), offer.manifest)))
    modify(config_map, lambda stored: offer)
    wait_until_prepared(config_map, local_client(), offer)
    modify(config_map, lambda stored: transitions.start(require_offer(stored, offer), 0))
    [kibibytes] = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())  # ru_maxrss counts the parent's
    print(int(kibibytes) * 1024)


if __name__ == "__main__":
    paths.UPDATE_RUNTIME = tempfile.mkdtemp(
        dir=Path.cwd()
    )  # the processes share one machine's files, but not this folder
    {"coordinate": coordinate, "start": start}[sys.argv[1]](sys.argv[2])
