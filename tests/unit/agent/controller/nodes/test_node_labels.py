"""Test the Node labeller with an informer that is behind."""

from dataclasses import replace
from unittest.mock import Mock

from nodebake.agent.controller.nodes.node_labels import NodeLabeller, cache_node
from nodebake.protocol.types import Json


def test_an_event_from_before_the_patch_causes_no_second_patch() -> None:
    node: Json = {"metadata": {"uid": "u", "creationTimestamp": "", "labels": {}}, "status": {}}
    outdated = cache_node(node)
    patches = []

    def call(method: str, path: str, patch: Json | None = None, **options: str) -> Json:
        if patch is not None:
            patches.append(patch)
            node["metadata"] |= patch["metadata"]
        return node

    inventory = Mock(kubelets={"worker-1": Mock(labels={"rack": "a"}, taints=())})
    labeller = NodeLabeller(Mock(call=call), inventory.kubelets.get, lambda name: False)
    for cached in (outdated, replace(outdated, ready=True)):
        labeller.reconcile(Mock(get=Mock(return_value=cached)), "worker-1")
    assert len(patches) == 1
