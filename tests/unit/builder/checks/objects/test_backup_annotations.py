"""The build refuses the annotations of a Namespace that the machines could not read."""

import pytest

from nodebake.builder.checks.objects import backup_annotations
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.protocol.backups import claims


def namespace(annotation: str, value: str) -> list[Manifest]:
    metadata = {"name": "shop", "annotations": {annotation: value}}
    return [Manifest({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}, "own.yaml:3")]


@pytest.mark.parametrize(
    ("annotation", "wrong"), [(claims.INTERVAL, "5m"), (claims.INTERVAL, ""), (claims.LIMIT, "a"), (claims.PAUSE, "1h")]
)
def test_a_malformed_value_is_refused_and_the_remedy_works(annotation: str, wrong: str) -> None:
    [error] = backup_annotations.errors(namespace(annotation, wrong))
    assert error.where == "own.yaml:3" and annotation in error.problem and "shop" in error.problem
    assert not list(backup_annotations.errors(namespace(annotation, error.remedy.split()[-1])))
