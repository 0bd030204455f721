"""`doit rekey` keeps the kubeconfig that starts the update."""

from pathlib import Path

import pytest

from nodebake.builder.commands import main
from nodebake.builder.credentials.certificates import admin_conf, rotation_conf
from nodebake.builder.util.errors import BakeError
from tests.support.builder.build_host import Host


@pytest.mark.slow
def test_each_replaced_kubeconfig_is_kept_even_if_no_build_has_written_it(tmp_path: Path) -> None:
    host = Host(tmp_path)
    file = host.file("ha.yaml")
    paths = host.record(file).paths
    assert not paths.kubeconfigs["admin"].exists()
    earlier = set()
    for name, expected in (("control-1", 0), ("admin.conf", 1), ("ca", 2)):
        build = host.create_build(file)
        earlier.add(admin_conf(build.cluster, build.secrets, "admin"))
        main.rekey(build, [name])
        kept = list(paths.replaced.glob("*"))
        assert len(kept) == expected
    assert {path.read_bytes() for path in kept} == earlier
    assert all(path.stat().st_mode & 0o777 == 0o600 and path in paths.artifacts for path in kept)


@pytest.mark.slow
def test_a_new_workers_key_names_the_isos_that_can_read_it(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    host = Host(tmp_path)
    main.rekey(host.record(host.file("ha.yaml")), ["backup-key", "workers-key"])
    assert "The ISOs of control-1 can read the new keys" in capsys.readouterr().out


@pytest.mark.slow
def test_only_the_name_of_an_iso_replaces_the_update_key(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    host = Host(tmp_path)
    file = host.file("ha.yaml")
    with pytest.raises(BakeError, match="could not decrypt the update bundle"):
        main.rekey(host.record(file), ["control-1.iso", "ca"])
    for word, revision in (("control-1", 0), ("control-1.iso", 1)):
        before = host.record(file).secrets
        main.rekey(host.create_build(file), [word])
        after = host.record(file).secrets
        assert after.iso_revision("control-1") == revision
        assert after.tokens["control-1"] != before.tokens["control-1"]
        output = capsys.readouterr().out
        assert ("nodebake apply" in output) == ("old ISOs control the cluster" in output) == bool(revision)


@pytest.mark.slow
def test_a_rekey_during_a_rotation_keeps_the_kubeconfig_for_that_rotation(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    host = Host(tmp_path)
    file = host.file("ha.yaml")
    main.rekey(host.record(file), ["ca", "admin.conf"])
    assert "NAME.rotation.conf" in capsys.readouterr().out
    build = host.create_build(file)
    in_use = rotation_conf(build.cluster, build.secrets, "admin")
    main.rekey(build, ["admin.conf"])
    assert [path.read_bytes() for path in build.paths.replaced.glob("admin.rotation-*.conf")] == [in_use]
