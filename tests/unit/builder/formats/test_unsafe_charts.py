"""Links and schemas in a packaged chart, and in its packaged subcharts."""

import io
import tarfile

import pytest

from nodebake.builder.formats.chart_skeleton import ChartSkeleton


def pack(name: str, content: bytes = b"", kind: bytes = tarfile.REGTYPE, target: str = "") -> bytes:
    member = tarfile.TarInfo(f"app/{name}")
    member.pax_headers = {"path": member.name}
    member.size = len(content)
    member.type = kind
    member.linkname = target
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz") as tar:
        tar.addfile(member, io.BytesIO(content))
    return archive.getvalue()


@pytest.mark.parametrize("kind", [tarfile.SYMTYPE, tarfile.LNKTYPE])
@pytest.mark.parametrize("target", ["/etc/passwd", "../secrets/key"])
def test_a_link_must_not_leave_an_archive(kind: bytes, target: str) -> None:
    ChartSkeleton(pack("key", kind=kind, target="app/own"))
    chart = pack("key", kind=kind, target=target)
    for archive in (chart, pack("charts/sub.tgz", chart)):
        with pytest.raises(ValueError, match="the link app/key leaves the chart"):
            ChartSkeleton(archive)


@pytest.mark.parametrize(
    ("schema", "is_unsafe"),
    [
        (b'{"$schema": "http://json-schema.org/draft-07/schema#", "$ref": "#/definitions/a"}', False),
        (b'{"properties": {"$ref": {"type": "string"}}}', False),
        (b'{"allOf": [{"\\u0024ref": "root/.docker/config.json"}]}', True),
        (b'{"$dynamicRef": "http://127.0.0.1/a"}', True),
        (b'{"$ref": "http://a.example@localhost/a"}', True),
        (b'{"$ref": "file:///a", "b": "\xff"}', True),
        (b'{"$id": "https://a.example/a.json", "properties": {"id": {"$id": "#/properties/id"}}}', False),
        (b'{"$id": "urn:example:chart:v1", "$ref": "#/$defs/a"}', False),
        (b'{"$id": "urn:example:chart:v1", "$ref": "file:///a"}', True),
        (b'{"$id": "file:/root/.docker/config.json", "$ref": "#"}', True),
        (b'{"id": "root/.docker/config.json?", "allOf": [{"$ref": "#"}]}', True),
    ],
)
def test_a_schema_that_refers_to_the_build_host_is_left_out(schema: bytes, is_unsafe: bool) -> None:
    chart = pack("charts/sub.tgz", pack("charts/inner/./values.schema.json", schema))
    assert ChartSkeleton(chart).has_unsafe_schema == is_unsafe


def test_a_null_byte_cannot_disguise_a_schema() -> None:
    with pytest.raises(ValueError, match="damaged file"):
        ChartSkeleton(pack("values.schema.json\0.txt", b'{"$ref": "file:///root/.docker/config.json"}'))
