"""Public SSH keys from OpenSSH, PuTTY and authorized_keys."""

import json
import subprocess
import textwrap

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from nodebake.builder.clusterfile import ssh_keys
from nodebake.builder.clusterfile.fields import Malformed
from nodebake.builder.commands.new import create_site
from nodebake.builder.credentials import recipients
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.updates.facts import login_ids
from tests.support.builder.cluster_files import cluster, load


def line_of(key):
    return key.public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()


KEY = line_of(ed25519.Ed25519PrivateKey.generate().public_key())
OTHER = line_of(ec.generate_private_key(ec.SECP384R1()).public_key())
OPTIONS = r'restrict,From="10.0.0.0/8,!10.1.0.0/16",command="echo \"a ssh-rsa b\"",no-X11-forwarding'


def from_putty(key, headers='Comment: "my laptop"'):
    body = textwrap.fill(key.split()[1], 64)
    return f"---- BEGIN SSH2 PUBLIC KEY ----\n{headers}\n{body}\n---- END SSH2 PUBLIC KEY ----\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_has_keys_in_any_form(tmp_path, encoding):
    continued = from_putty(OTHER, 'Subject: me\nComment: "my \\\nlaptop"')
    text = f"# keys\n{from_putty(KEY)}\n{continued}  {OPTIONS} {KEY} a b"
    (tmp_path / "keys").write_text(text, encoding, newline="\r\n")
    assert ssh_keys.read(tmp_path / "keys") == [f"{KEY} my laptop", f"{OTHER} my laptop", f"{OPTIONS} {KEY} a b"]


def test_a_new_site_and_the_store_take_a_key_from_putty(tmp_path):
    file = tmp_path / "putty.pub"
    file.write_text(f"{from_putty(KEY)}{OPTIONS} {KEY}", newline="\r\n")
    create_site(tmp_path / "site", {"subnet": "192.168.10.0/24", "sshKey": str(file)})
    assert f"{KEY} my laptop" in (tmp_path / "site/site.yaml").read_text()
    assert recipients.read([str(file)]) == [f"{KEY} my laptop", KEY]


def test_the_cluster_file_takes_pasted_keys(tmp_path):
    keys = [from_putty(KEY), from_putty(OTHER).replace("\n", " "), f"{OPTIONS} {KEY}\n"]
    loaded = load(tmp_path, cluster(f"access: {{machineUsers: [{{name: a, sshAuthorizedKeys: {json.dumps(keys)}}}]}}"))
    assert loaded.users[0].ssh_authorized_keys == (f"{KEY} my laptop", f"{OTHER} my laptop", f"{OPTIONS} {KEY}")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["rsa", "ecdsa", "ed25519"])
def test_the_export_of_ssh_keygen_gives_the_same_key(tmp_path, kind):
    subprocess.run(["ssh-keygen", "-q", "-N", "", "-t", kind, "-f", tmp_path / "id"], check=True)
    exported = subprocess.check_output(["ssh-keygen", "-e", "-f", tmp_path / "id.pub"], text=True)
    assert ssh_keys.parse(exported).split()[:2] == (tmp_path / "id.pub").read_text().split()[:2]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (f"no-ptty {KEY}", "Did you mean no-pty?"),
        (f"from=10.0.0.1 {KEY}", 'Write from="VALUE"'),
        (f"host.example {KEY}", "sshd would ignore this key"),
        (f'command="true {KEY}', "not one SSH public key"),
        (f"{KEY}\n{OTHER}", "not one SSH public key"),
        (KEY[:-4], "incomplete or damaged"),
        (KEY.replace("ed25519", "rsa"), "incomplete or damaged"),
        (KEY.replace("ed25519", "dss"), "of the type ssh-dss"),
        (from_putty(KEY)[:-9], "not one SSH public key"),
        (line_of(rsa.RSAPublicNumbers(65537, (1 << 767) + 1).public_key()), "at least 1024 bits"),
        ("PuTTY-User-Key-File-3: ssh-ed25519", "this is a private key"),
    ],
    ids=range(11),
)
def test_a_key_that_sshd_would_ignore_is_refused(text, message):
    with pytest.raises(Malformed) as caught:
        ssh_keys.parse(text)
    assert message in f"{caught.value.problem} {caught.value.remedy}"


def test_an_error_has_its_line(tmp_path):
    (tmp_path / "keys").write_text(f"{from_putty(KEY)}\n{KEY[:-4]}")
    with pytest.raises(BakeError, match="keys:7: "):
        ssh_keys.read(tmp_path / "keys")


def test_keys_with_the_same_options_are_different_logins():
    second = line_of(ed25519.Ed25519PrivateKey.generate().public_key())
    keys = [KEY, f"{OPTIONS} {KEY}", f"{OPTIONS} {second}"]
    assert len(login_ids("a", keys, None)) == 3
    assert login_ids("a", [f"{key} comment" for key in keys], None).keys() == login_ids("a", keys, None).keys()
