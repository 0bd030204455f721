"""Ask an API server how long a new pod would stay on a dead node."""

from contextlib import suppress
from typing import Any

from nodebake.agent.kube.client import Api, ApiError
from tests.support.kubernetes.plane import eventually

PODS = "/api/v1/namespaces/kube-system/pods"


def tolerated_seconds(api: Api, owner: str = "ReplicaSet", *, is_controller: bool = True, **spec: Any) -> list[Any]:
    """Return the tolerationSeconds of each toleration of a new pod. `owner` is a kind, or "" for no owner."""
    reference = {"apiVersion": "apps/v1", "kind": owner, "name": "a", "uid": "a", "controller": is_controller}
    pod = {
        "metadata": {"name": "a", "ownerReferences": [reference] if owner else []},
        "spec": {"containers": [{"name": "a", "image": "a"}], "serviceAccountName": "coredns", **spec},
    }
    tolerations = api.call("POST", PODS, pod, query={"dryRun": "All"})["spec"]["tolerations"]
    return [toleration.get("tolerationSeconds") for toleration in tolerations]


def wait_for_fast_failover(api: Api) -> None:
    def is_in_effect() -> bool:
        with suppress(ApiError):
            return tolerated_seconds(api) == [20, 20]
        return False

    eventually(is_in_effect, "the API server shortens the tolerations")
