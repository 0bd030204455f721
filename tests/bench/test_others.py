"""Test that the scripts do the same work as a build."""

from __future__ import annotations

import shutil
import subprocess
import tarfile
from pathlib import Path

import pytest
from cryptography import x509

from nodebake.builder.formats import targz
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model.files import File
from nodebake.protocol.payload import NODE_FILES
from tests.bench import others
from tests.conftest import ROOT
from tests.support import manifests


def test_certificates_say_the_same(tmp_path: Path) -> None:
    cas = others.authorities(tmp_path / "cas")
    listed = tmp_path / "list"
    lines = others.requests(2)
    listed.write_text("".join(lines))
    outs = tmp_path / "ours", tmp_path / "theirs"
    commands = others.issue(cas, listed, outs[0]), others.by_hand("certificates", cas, listed, outs[1])
    for out, command in zip(outs, commands, strict=True):
        out.mkdir()
        subprocess.run(command, cwd=ROOT, check=True)
    others.check(lines, cas, *outs)
    for path in sorted(outs[0].glob("*/*.crt")):
        pair = [x509.load_pem_x509_certificate((out / path.relative_to(outs[0])).read_bytes()) for out in outs]
        for kind in (x509.BasicConstraints, x509.KeyUsage, x509.ExtendedKeyUsage, x509.SubjectAlternativeName):
            ours, theirs = (
                [extension.value for extension in certificate.extensions if isinstance(extension.value, kind)]
                for certificate in pair
            )
            assert ours == theirs, path


@pytest.mark.needs("xorriso")
def test_each_worker_gets_its_own_files(tmp_path: Path) -> None:
    for part in ("root/etc", "seed"):
        (tmp_path / "template" / part).mkdir(parents=True)
    (tmp_path / "template/root/etc/node.env").write_text("NODE=NAME ADDRESS TOKEN\n")
    (tmp_path / "template/seed/user-data").write_text("#cloud-config\n")
    (tmp_path / "list").write_text("worker-1 10.0.0.1\nworker-2 10.0.0.2\nworker-3 10.0.0.3\n")
    key = tmp_path / "key"
    out = tmp_path / "out"
    out.mkdir()
    generate = ["openssl", "genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256", "-out", str(key)]
    subprocess.run(generate, check=True, capture_output=True)
    subprocess.run(others.by_hand("workers", tmp_path / "template", key, tmp_path / "list", out), check=True)
    assert sorted(path.name for path in (out / "seeds").iterdir()) == [f"worker-{at}.iso" for at in (1, 2, 3)]
    with tarfile.open(out / "nodes" / "worker-2.tar.gz") as tar:
        node = tar.extractfile("./etc/node.env")
        assert node is not None
        name, address, token = node.read().decode().split()
    assert (name, address) == ("NODE=worker-2", "10.0.0.2") and len(token) == 6 + 1 + 16
    assert others.members(out / "nodes" / "worker-2.tar.gz") == ["SHA256SUMS", "SHA256SUMS.sig", "etc/node.env"]


def test_node_files_are_unpacked_from_a_node_tarball(tmp_path: Path) -> None:
    data, _ = targz.pack([File("/etc/nodebake/node.env", data=b"NODE_NAME=worker-1\n")], mtime=0)
    (tmp_path / "worker-1.tar").write_bytes(manifests.archive_of(b"manifest", [Blob.of(NODE_FILES, data)]))
    (tmp_path / "root").mkdir()
    others.unpack_node_files(tmp_path / "worker-1.tar", tmp_path / "root")
    assert (tmp_path / "root/etc/nodebake/node.env").read_text() == "NODE_NAME=worker-1\n"


def test_a_program_that_is_lacking_is_told_with_its_package(monkeypatch: pytest.MonkeyPatch) -> None:
    which = shutil.which
    monkeypatch.setattr(shutil, "which", lambda name: None if name in ("pigz", "awk") else which(name) or name)
    with pytest.raises(SystemExit, match="apt install pigz mawk"):
        others.main("a build host", 1)
