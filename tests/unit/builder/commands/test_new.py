"""`doit new`: the files of a site, from arguments or from answers."""

import io
import re
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from nodebake.builder.clusterfile import validation
from nodebake.builder.commands.new import MAX_WORKERS, create_site
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.util.errors import BakeError
from tests.support.manual import runbook

REQUIRED = {"subnet": "192.168.10.0/24", "interface": "eno1"}
KEY = Ed25519PrivateKey.generate()
PUBLIC_KEY = KEY.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture
def site(tmp_path: Path) -> Path:
    return tmp_path / "fra1"


def cluster_in(site: Path) -> Cluster:
    [file] = site.glob("*.yaml")
    return validation.load(file, now=datetime.now(UTC))


def addresses(site: Path) -> dict[str, str]:
    return {node.name: str(node.address) for node in cluster_in(site).nodes}


def test_the_default_is_three_control_planes_and_three_workers(site: Path) -> None:
    text = create_site(site, REQUIRED)
    assert sorted(path.name for path in site.iterdir()) == [".gitignore", "dodo.py", "doit.cfg", "fra1.yaml"]
    assert cluster_in(site).name == "fra1"
    assert addresses(site) == {
        **{f"control-{number}": f"192.168.10.1{number}" for number in (1, 2, 3)},
        **{f"worker-{number}": f"192.168.10.2{number}" for number in (1, 2, 3)},
    }
    assert f"1. cd {site}\n" in text


def test_the_tutorials_command_creates_the_tutorials_machines(site: Path) -> None:
    [words] = re.findall(r"doit new \. (.+)", runbook.section("tutorial-your-first-cluster"))
    create_site(site, dict(word.split("=") for word in words.split()))
    assert addresses(site) == {"control-1": "192.168.77.11"}


def test_the_tutorials_fifth_command_starts_the_lab() -> None:
    blocks = re.findall(r"(?s)```sh\n(.*?)```", runbook.section("tutorial-your-first-cluster"))
    commands = re.split(r"[\n;&|]+", "".join(blocks))
    assert commands.index("sudo .venv/bin/doit lab") == 4


def test_every_argument_reaches_the_cluster(site: Path, tmp_path: Path) -> None:
    key = f'{PUBLIC_KEY} Zoë "at": #home'
    (tmp_path / "key.pub").write_text(f"# a comment\n{key}\n")
    arguments = {"name": "no", "subnet": "10.20.0.0/16", "interface": "e*", "gateway": "10.20.0.1"}
    arguments |= {"ntp": "10.20.0.2,10.20.0.3", "controlPlanes": "5", "workers": str(MAX_WORKERS)}
    create_site(site, arguments | {"sshKey": str(tmp_path / "key.pub")})
    cluster = cluster_in(site)
    assert (cluster.name, len(cluster.control_planes), len(cluster.nodes)) == ("no", 5, 5 + MAX_WORKERS)
    assert list(map(str, cluster.ntp)) == ["10.20.0.2", "10.20.0.3"]
    assert str(cluster.nodes[0].network.gateway) == "10.20.0.1"
    assert [link.name for link in cluster.nodes[0].network.links] == ["e*"]
    assert key in repr(cluster.users)
    assert 'cluster="no.yaml"' in (site / "dodo.py").read_text()


def test_the_commented_settings_are_valid(site: Path) -> None:
    create_site(site, REQUIRED | {"workers": "0"})
    assert len(addresses(site)) == 3
    file = site / "fra1.yaml"
    keys = "gateway|nameservers|ntp|pools|installDisk|access|downloads"
    text = re.sub(rf"# (?=({keys}):|  )", "", file.read_text())
    file.write_text(text.replace("ssh-ed25519 AAAA...", PUBLIC_KEY))
    assert len(addresses(site)) == 6
    assert cluster_in(site).users and cluster_in(site).warnings == ()


@pytest.mark.parametrize(
    ("arguments", "first", "last"),
    [
        ({"subnet": "192.168.10.16/28", "gateway": "192.168.10.17"}, "192.168.10.18", "192.168.10.23"),
        ({"subnet": "192.168.10.0/29"}, "192.168.10.1", "192.168.10.6"),
        ({"gateway": "192.168.10.12"}, "192.168.10.2", "192.168.10.7"),
        ({"subnet": "10.0.0.0/8"}, "10.0.0.11", "10.0.0.23"),  # contains the usual networks of pods and Services
    ],
)
def test_addresses_fit_the_network(site: Path, arguments: dict[str, str], first: str, last: str) -> None:
    create_site(site, REQUIRED | arguments)
    assert (addresses(site)["control-1"], addresses(site)["worker-3"]) == (first, last)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"subnet": "192.168.10.5/24"}, "cannot use subnet=192.168.10.5/24: .*\n  -> Write 192.168.10.0/24"),
        ({"subnet": "192.168.10.5/32"}, "no room for machines"),
        ({"subnet": "192.168.10.0/30"}, "no room for 6 machines"),
        ({"name": "../up"}, "cannot use name=../up"),
        ({"workers": "-1", "controlPlanes": "0"}, "(?s)from 1 to 7.*from 0 to 240"),
        ({"gateway": "10.0.0.1"}, "^cannot create a site directory: .*10.0.0.1"),
        ({"sshKey": "~nobody-has-this-name/key.pub"}, "No such file"),
    ],
)
def test_a_wrong_argument_writes_nothing(site: Path, arguments: dict[str, str], message: str) -> None:
    with pytest.raises(BakeError, match=message):
        create_site(site, REQUIRED | arguments)
    assert not site.exists()


def test_a_folder_whose_name_cannot_be_a_clusters_needs_a_name(tmp_path: Path) -> None:
    with pytest.raises(BakeError, match="Add name=NAME"):
        create_site(tmp_path / "My Site", REQUIRED)


def test_a_private_key_is_refused_and_not_shown(site: Path, tmp_path: Path) -> None:
    file = tmp_path / "key"
    file.write_bytes(KEY.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()).partition(b"\n")[2])
    with pytest.raises(BakeError, match="line 1: this is not one SSH public key") as caught:
        create_site(site, REQUIRED | {"sshKey": str(file)})
    assert file.read_text()[:20] not in str(caught.value)


@pytest.mark.parametrize("name", ["dodo.py", "doit.cfg", "fra1.yaml"])
def test_no_file_is_overwritten(site: Path, name: str) -> None:
    site.mkdir()
    (site / name).write_text("mine")
    with pytest.raises(BakeError, match=f"{name}: cannot create a site directory: this file already exists"):
        create_site(site, REQUIRED)
    assert {path.name: path.read_text() for path in site.iterdir()} == {name: "mine"}


def test_a_file_in_place_of_the_folder_is_reported(site: Path) -> None:
    site.touch()
    with pytest.raises(BakeError, match="choose another directory"):
        create_site(site, REQUIRED)


def test_an_existing_gitignore_is_extended(site: Path) -> None:
    site.mkdir()
    (site / ".gitignore").write_text("/build/\n*.bak")
    create_site(site, REQUIRED)
    assert (site / ".gitignore").read_text() == "/build/\n*.bak\n/.venv/\n__pycache__/\n"


def test_without_a_terminal_missing_arguments_are_named(site: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO())
    with pytest.raises(BakeError, match=r"add subnet=CIDR\. doit"):
        create_site(site, {})


def test_a_terminal_is_asked_until_each_answer_is_valid(
    site: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    answers = ["", "", "10.1.2.3", "10.1.2.0/24", "eno1", "", "", "1", ""]  # name, 3 x subnet, interface, ...
    monkeypatch.setattr("sys.stdin", Terminal("\n".join(answers) + "\n"))
    create_site(site, {"workers": "1"})
    assert addresses(site) == {"control-1": "10.1.2.11", "worker-1": "10.1.2.21"}
    output = capsys.readouterr().out
    assert "[fra1]: " in output and '"10.1.2.3" is not an IPv4 network' in output
    assert "Number of workers" not in output


def test_the_end_of_the_input_writes_nothing(site: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", Terminal("fra1\n"))
    with pytest.raises(BakeError, match="unexpected end of input"):
        create_site(site, {})
    assert not site.exists()
