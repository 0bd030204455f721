"""A rewritten manifest has the same objects. The tests of builder/formats compare the parser with kubectl."""

from nodebake.protocol.kubernetes import kubeyaml


def test_dumped_values_keep_their_types() -> None:
    objects = [{"values": [80, 0.5, True, None, "80", "y", "1e3", "a\n---\nb", "\x85\U0001f600"]}, {"<<": {"n": ""}}]
    assert [item for _, item in kubeyaml.parse(kubeyaml.dump(objects)).objects] == objects


def test_each_document_may_begin_with_a_byte_order_mark() -> None:
    parsed = kubeyaml.parse("a: 1\n---\n\ufeffb: 2\nc: 3\n")
    assert parsed.objects == [(0, {"a": 1}), (2, {"b": 2, "c": 3})]
