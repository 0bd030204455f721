"""The saved objects of an unchanged namespace stay the same, so that they are not uploaded again."""

from nodebake.agent.backup.object_collector import saved_form
from nodebake.agent.backup_store.bound_claims import RESULT


def test_the_result_of_a_copy_is_not_saved_with_its_volume():
    def saved(result):
        metadata = {"name": "data", "annotations": {RESULT: result, "team": "shop"}}
        return saved_form({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": {}})

    assert saved("first") == saved("second")
    assert saved("first")["metadata"]["annotations"] == {"team": "shop"}
