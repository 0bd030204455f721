"""Read which restore holds a volume, also if version 0.5.0 has begun that restore."""

import pytest

from nodebake.agent.backup import hold_owner
from nodebake.agent.backup.hold_owner import Hold, Owner
from tests.support.kubernetes.memory_api import MemoryApi

PATH = "/api/v1/persistentvolumes/pv"


@pytest.fixture
def api():
    api = MemoryApi()
    api.objects[PATH] = {"metadata": {"name": "pv"}}
    return api


def test_the_owner_does_not_depend_on_the_text_of_the_command(api):
    hold = Hold(Owner.ROLLBACK, "any other command")
    hold_owner.write(api, api.objects[PATH], hold)
    assert hold_owner.read(api.objects[PATH]) == hold
    hold_owner.write(api, api.objects[PATH], None)
    assert hold_owner.read(api.objects[PATH]) is None and not api.objects[PATH]["metadata"]["annotations"]


@pytest.mark.parametrize("earlier", [None, Hold(Owner.SITE, "a hold that version 0.5.0 has ended")])
@pytest.mark.parametrize(
    ("command", "owner"),
    [
        ("kubectl nodebake restore shop/db --copy a1b2c3d4", Owner.CLAIM),
        ("kubectl nodebake restore site/db --empty", Owner.CLAIM),
        ("kubectl nodebake restore namespace/db --cancel", Owner.CLAIM),
        ("kubectl nodebake restore namespace shop", Owner.NAMESPACE),
        ("sudo nodebake restore site --without=w2", Owner.SITE),
        ("kubectl nodebake update rollback --with-data --node control-1", Owner.ROLLBACK),
    ],
)
def test_a_hold_of_0_5_has_its_owner(api, earlier, command, owner):
    hold_owner.write(api, api.objects[PATH], earlier)
    api.call("PATCH", PATH, {"metadata": {"annotations": {"nodebake.local/finish-restore-with": command}}})
    assert hold_owner.read(api.objects[PATH]) == Hold(owner, command)
