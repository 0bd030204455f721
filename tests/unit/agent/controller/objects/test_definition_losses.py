"""The comparison of definitions. An integration test checks the same schemas against the real API server."""

import pytest

from nodebake.agent.controller.objects.definition_losses import between
from nodebake.protocol.types import Json
from tests.support.applications.widgets import CHANGES, NEW, OLD, WEBHOOK, definition


def live(item: Json, *stored: str) -> Json:
    return item | {"status": {"storedVersions": stored}}


def with_webhook(item: Json) -> Json:
    return item | {"spec": item["spec"] | {"conversion": WEBHOOK}}


@pytest.mark.parametrize(("old", "new", "paths"), [(old, new, paths) for old, new, _, paths in CHANGES])
def test_lost_fields_are_named(old: Json, new: Json, paths: list[str]) -> None:
    assert between(live(definition(v1=old), "v1"), definition(v1=new)) == [f"the field {path} of v1" for path in paths]


def test_only_a_stored_version_is_a_loss() -> None:
    both = definition(v1=NEW, v2=NEW)
    assert between(live(both, "v2"), definition(v2=NEW)) == []
    assert between(live(both, "v1", "v2"), definition(v2=NEW)) == ["the stored version v1"]


def test_a_new_storage_version_needs_all_fields_or_a_webhook() -> None:
    first = live(definition(v1=NEW), "v1")
    second = definition(v1=NEW, v2=OLD)
    assert between(first, second) == ["the field .spec.colour of v1"]
    assert between(first, with_webhook(second)) == []
    assert between(live(with_webhook(second), "v1", "v2"), second) == ["the field .spec.colour of v1"]
    assert between(live(second, "v1", "v2"), second) == []


def test_a_new_webhook_does_not_save_the_fields_of_a_removed_version() -> None:
    losses = between(live(definition(v1=NEW), "v1"), with_webhook(definition(v2=OLD)))
    assert losses == ["the stored version v1", "the field .spec.colour of v1"]
