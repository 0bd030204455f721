"""The names on an installed disk."""

from nodebake.builder.artifacts import seed
from nodebake.builder.artifacts.operating_system import media
from nodebake.protocol.artifacts import disk_layout


def test_no_root_file_system_has_the_label_of_an_iso() -> None:
    """Machines find the ISOs in /dev/disk/by-label, which has only one device for each label."""
    assert not {disk_layout.ROOT_LABEL, disk_layout.ROOT_NAME} & {seed.LABEL, seed.PAYLOAD_LABEL, media.LABEL}
