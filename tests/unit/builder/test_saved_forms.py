"""Each kind of text file gives the same result in the forms that Windows and editors save, or a clear error."""

from datetime import UTC, datetime

import pyrage
import pytest

from nodebake.builder.clusterfile import validation
from nodebake.builder.commands.new import create_site
from nodebake.builder.credentials import recipients
from nodebake.builder.credentials.registry_login import credentials
from nodebake.builder.credentials.store_key import Key
from nodebake.builder.formats import helm, kubeyaml
from nodebake.builder.render import backup_target, overlays
from nodebake.builder.util.errors import BakeError
from tests.support.builder.saved_forms import FORMS

SITE = {
    "c.yaml": "apiVersion: nodebake/v1\nname: c\nbase: base.yaml\n"
    "nodes:\n  - {name: a, role: control-plane, address: 192.168.10.11}\n",
    "base.yaml": """\
machineNetwork: {subnet: 192.168.10.0/24, interface: eno1, nameservers: [192.168.10.1], gateway: 192.168.10.1}
registries: [{host: r.example, username: u, passwordFile: password, machinesPull: all}]
kubernetes: {etcd: {backupTarget: {url: 'https://s3.example/b', username: u, passwordFile: password}}}
helmCharts: [{name: app, chart: chart, valuesFile: values.yaml}]
extraObjects: [objects.yaml]
""",
    "password": "not-a-real-password\n",
    "values.yaml": "items: 1\ntext: |\n  zwölf\n",
    "objects.yaml": "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\ndata:\n  a: |\n    zwölf\n",
    "chart/.helmignore": "*\n",
    "chart/Chart.yaml": "name: app\n",
    "overlay/motd.j2": "{{ 1 + 1 }}\nzwölf\n",
}


def read_site(folder, form="utf-8", changes=None):
    for name, text in (SITE | (changes or {})).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(FORMS[form](text))
    cluster = validation.load(folder / "c.yaml", now=datetime(2026, 12, 1, tzinfo=UTC))
    [chart] = cluster.helm_charts
    [manifest], _ = kubeyaml.read(folder / "objects.yaml")
    return {
        "nodes": cluster.nodes,
        "login": credentials(cluster.registries[0]),
        "bucket": backup_target.configuration(cluster.backup_target),
        "values": helm.values(chart),
        "chart": helm.archive(chart.file),
        "object": manifest.content,
        "line": kubeyaml.locate(manifest, ["data", "a"]).line,
        "template": overlays.render(folder / "overlay", {}),
    }


@pytest.mark.parametrize("form", FORMS)
def test_a_site_is_the_same_in_every_form(tmp_path, form):
    site = read_site(tmp_path / "saved", form)
    assert site == read_site(tmp_path / "clean")
    assert site["login"] == ("u", "not-a-real-password")


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("password", "hunter2\u200b\n", r"password:1: .* U\+200B \(ZERO WIDTH SPACE\)"),
        ("password", "hunter2 \n", "password:1: .* ends with a space"),
        ("password", "\nhunter2\n", "password:1: .* the first line is empty"),
        ("values.yaml", "a:\n\u00a0\u00a0b: hunter2\n", r"values.yaml:2:1: .* U\+00A0 \(NO-BREAK SPACE\)"),
        ("values.yaml", "a: 1\nb:\u00a0hunter2\nc: 1\n", r"values.yaml:3:\d+: .* Line 2 contains .* U\+00A0"),
        ("values.yaml", "a: 1\nb: c: hunter2\n", "values.yaml:2:5: cannot read this YAML"),
        ("values.yaml", "a:\n\tb: hunter2\n", "values.yaml:2:1: .* indented with a tab"),
        ("objects.yaml", "```yaml\nkind: Secret\n```\n", "objects.yaml:1:1: .* Markdown code fence"),
        ("values.yaml", "hunter2\n", "values.yaml:1: .* not a mapping"),
        ("objects.yaml", "kind: Secret\nmetadata:\n  \u200bname: a\n", r"objects.yaml:3:3: .* U\+200B"),
        ("base.yaml", "arch: amd64\u200b\n", r"base.yaml:1:7: .* U\+200B"),
        ("base.yaml", "addons:\n\u00a0\u00a0ingress: true\n", r"base.yaml:2:1: .* U\+00A0"),
        ("base.yaml", "arch: amd64\naddons:\u00a0{}\nimages: []\n", r"base.yaml:\d:\d+: .* U\+00A0"),
    ],
)
def test_an_error_names_what_an_editor_does_not_show(tmp_path, name, text, message):
    with pytest.raises(BakeError, match=message) as caught:
        read_site(tmp_path, "notepad", {name: text})
    assert "hunter2" not in str(caught.value)


def test_a_new_site_makes_a_gitignore_from_powershell_readable_for_git(tmp_path):
    (tmp_path / ".gitignore").write_bytes(FORMS["powershell"]("*.bak\n"))
    create_site(tmp_path, {"name": "a", "subnet": "192.168.10.0/24"})
    assert (tmp_path / ".gitignore").read_bytes().startswith(b"*.bak\n/")


def key_file(folder, data):
    (folder / "key").write_bytes(data)
    (folder / "key").chmod(0o600)
    return Key(folder / "key")


@pytest.mark.parametrize("form", FORMS)
def test_keys_and_recipients_of_the_secret_store(tmp_path, form):
    identity = pyrage.x25519.Identity.generate()
    public = str(identity.to_public())
    (tmp_path / "team").write_bytes(FORMS[form](f"# our team\n{public}\n"))
    assert recipients.read([str(tmp_path / "team")]) == [public]
    assert key_file(tmp_path, FORMS[form](f"# a comment\n{identity}\n")).recipients() == [public]
    assert key_file(tmp_path, FORMS[form]("zwölf words\n")).passphrase(tmp_path) == "zwölf words"


@pytest.mark.slow
@pytest.mark.parametrize(("data", "passphrase"), [(b"\xef\xbb\xbfword\r\n", "\ufeffword"), (b"\xff\x01", "\\xff\x01")])
def test_a_store_that_0_4_encrypted_with_undecoded_bytes_opens(tmp_path, data, passphrase):
    key = key_file(tmp_path, data)
    assert key.decrypt(pyrage.passphrase.encrypt(b"secret", passphrase), tmp_path) == b"secret"
    assert (key.passphrase(tmp_path), key.recipients(), key.only_recipient()) == (passphrase, [], None)
