"""An edited object selects the objects whose verdict it can change, and what they need."""

from collections.abc import Sequence
from pathlib import Path

import pytest
import yaml

from nodebake.builder.checks.trial_install.installation import Outcome
from nodebake.builder.checks.trial_install.notes import Notes
from nodebake.builder.checks.trial_install.selection import Selection
from nodebake.builder.formats.kubeyaml import Manifest
from tests.support.applications.chart_site import ADMISSION, claim, custom, definition, deployment, item, service

KEY = bytes(32)
POLICY = item("ValidatingAdmissionPolicy", "policy", "spec: {paramKind: {kind: Secret}}", ADMISSION)
CONNECTED = {  # an edited object, and those whose verdict depends on it
    "namespace": [item("Namespace", "team"), deployment("a, namespace: team")],
    "limits": [item("LimitRange", "a, namespace: team"), claim("a, namespace: team")],
    "definition": [definition("Widget"), custom("Widget")],
    "names of kinds": [definition("Widget"), definition("Widget").replace("things", "others")],
    "node port": [service("a", port=30001), service("b", port=30001)],
    "address": [service("a", "clusterIP: 10.96.0.7"), service("b", "clusterIP: 10.96.0.7")],
    "priority": [item("PriorityClass", "a", version="scheduling.k8s.io/v1"), item("Pod", "a")],
    "default class": [item("StorageClass", "a", version="storage.k8s.io/v1"), claim("a")],
}
OTHERS = [item("ConfigMap", "other"), service("other", "clusterIP: None"), service("another", "clusterIP: None")]


def selected(file: Path, texts: Sequence[str], *, is_refused: bool = False) -> list[str]:
    """Return the manifests that a check applies, and write its notes."""
    notes = Notes()
    notes.read(file, KEY)
    manifests = [Manifest(yaml.safe_load(text), text) for text in texts]
    selection = Selection(manifests, [], {}, notes)
    selection.note_passed(Outcome(refusals=[(manifests[0], {})] if is_refused else []))
    notes.write(file, KEY)
    return [str(manifest.where) for manifest in selection.manifests]


@pytest.mark.parametrize("case", CONNECTED)
def test_an_edit_selects_only_the_connected_objects(case: str, tmp_path: Path) -> None:
    first, second = CONNECTED[case]
    file = tmp_path / "notes"
    assert selected(file, [first, second, *OTHERS]) == [first, second, *OTHERS]
    assert selected(file, [first, second, *OTHERS]) == []
    first += "\nedited: 1"
    assert selected(file, [first, second, *OTHERS]) == [first, second]
    second += "\nedited: 1"
    assert selected(file, [first, second, *OTHERS]) == [first, second]
    assert selected(file, [second, *OTHERS]) == [second]


def test_the_parameters_of_a_policy_concern_all_objects(tmp_path: Path) -> None:
    selected(tmp_path / "notes", [item("Secret", "a"), POLICY, *OTHERS])
    edited = [item("Secret", "a", "data: {}"), POLICY, *OTHERS]
    assert selected(tmp_path / "notes", edited) == edited


def test_a_refused_object_is_selected_again(tmp_path: Path) -> None:
    selected(tmp_path / "notes", OTHERS, is_refused=True)
    assert selected(tmp_path / "notes", OTHERS) == OTHERS[:1]


def test_notes_need_their_key_and_all_their_bytes(tmp_path: Path) -> None:
    file = tmp_path / "notes"
    notes = Notes()
    notes.keep("a", "hunter2")
    notes.write(file, KEY)
    data = file.read_bytes()
    for content, key in ((data, b"x" * 32), (data[:-1], KEY), (b"", KEY)):
        file.write_bytes(content)
        notes.read(file, key)
        assert notes.earlier == {}
    file.write_bytes(data)
    notes.read(file, KEY)
    assert notes.earlier == {"a": "hunter2"}
