"""Compare builds with shell scripts that do the same work, on the same computer and in turns.

The scripts are in by_hand/. README.md describes what is compared.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from statistics import median

from nodebake.builder.credentials import pki
from nodebake.builder.credentials.profiles import AUTHORITIES, profiles_of
from nodebake.builder.model.cluster import Address
from nodebake.protocol.payload import NODE_FILES
from tests.bench import images, measure, scale, table
from tests.bench.measure import Goal, Run
from tests.conftest import ROOT, Project, copy_project
from tests.support import samples
from tests.support.artifacts import content_of, layer_files, payload_of
from tests.support.cluster_files import edit

BY_HAND = Path(__file__).parent / "by_hand"
# Programs that the scripts run, each with its Debian package
PROGRAMS = {"pigz": "pigz", "xorriso": "xorriso", "openssl": "openssl", "awk": "mawk"}
LEVELS = (6, 1)  # of pigz: its default, and its fastest
MACHINES = (50, 500)  # control planes with certificates
WORKERS = 500
FEW = 101  # workers that the cluster has before the measurement. It has the same payload as with all of them.


def main(build_host: str, rounds: int) -> None:
    """Write build/bench/others.md and others.json, and print the former."""
    lacking = [package for program, package in PROGRAMS.items() if shutil.which(program) is None]
    if lacking:
        sys.exit(f"cannot run the scripts: programs are missing. Install them: apt install {' '.join(lacking)}")
    folder = ROOT / "build" / "bench"
    folder.mkdir(parents=True, exist_ok=True)
    goals: list[Goal] = []
    facts: list[str] = []
    with tempfile.TemporaryDirectory(prefix="project-", dir=folder) as copy:
        project = copy_project(Path(copy))
        for compare in (artifacts, workers, certificates):
            more, notes = compare(project, rounds)
            goals += more
            facts += notes
    lines = [*table.rows(goals), "", f"Medians of {rounds} rounds; {build_host}.", "", *(f"- {fact}" for fact in facts)]
    text = "\n".join(lines) + "\n"
    (folder / "others.md").write_text(text)
    results = {"goals": table.facts(goals), "facts": facts, "rounds": rounds, "admin": build_host}
    (folder / "others.json").write_text(json.dumps(results, indent=1) + "\n")
    print(text, end="")


def by_hand(name: str, *arguments: Path | int) -> list[str]:
    return [str(BY_HAND / name), *map(str, arguments)]


def in_turns(commands: dict[str, tuple[list[str], Path]], cwd: Path, rounds: int) -> dict[str, float]:
    """Return the median seconds of each command.

    commands: name -> command, and the folder for its results, which is emptied before each run
    """
    runs: dict[str, list[Run]] = {name: [] for name in commands}
    for number in range(rounds):
        for name, (command, out) in commands.items():
            tell(f"{name}, {number + 1} of {rounds}")
            shutil.rmtree(out, ignore_errors=True)
            out.mkdir()
            measure.sync_pending()
            runs[name].append(measure.run(command, cwd))
    return {name: median(run.seconds for run in measured) for name, measured in runs.items()}


# ---- tarballs and ISOs of the sample cluster


def artifacts(project: Project, rounds: int) -> tuple[list[Goal], list[str]]:
    edit(project.clusters / "ha.yaml", "operatingSystem: {type: none}")  # the scripts' ISOs have none either
    project.remember("ha")
    project.doit()
    build = project.root / "build" / "ha"
    work = project.root / "work"
    staged = work / "staged"
    with images.tools(project, "ha") as tools:
        stage(build, staged, tools)
    measure.warm(path for path in staged.rglob("*") if path.is_file() and not path.is_symlink())
    outs = {f"tar, pigz -{level}, xorriso": work / f"level-{level}" for level in LEVELS}
    scripts = {
        name: (by_hand("artifacts", staged, out, level), out)
        for (name, out), level in zip(outs.items(), LEVELS, strict=True)
    }
    seconds = in_turns({"doit": (project.command(), build), **scripts}, project.root, rounds)
    name = "worker-1"
    expected = sorted(
        path.relative_to(staged / name / "root").as_posix()
        for path in (staged / name / "root").rglob("*")
        if path.is_symlink() or not path.is_dir()
    )
    assert all(members(out / "nodes" / f"{name}.tar.gz") == expected for out in outs.values()), "different files"
    sizes = {"doit": size(build / "nodes"), **{script: size(out / "nodes") for script, out in outs.items()}}
    shutil.rmtree(work)
    goals = [Goal("tarballs and ISOs of 6 machines", seconds["doit"], seconds[script], 1, script) for script in outs]
    return goals, [f"tarballs by {script}: {total / 1e9:.2f} GB" for script, total in sizes.items()]


def stage(build: Path, staged: Path, tools: images.Tools) -> None:
    """Write the files of each machine to a folder of its own. Files from the same payload are hard links."""
    for tarball in sorted((build / "nodes").iterdir()):
        name = tarball.stem
        role = "control-plane" if name.startswith("control") else "worker"
        shared = staged.with_name(role)
        if not shared.exists():
            (shared / "images").mkdir(parents=True)
            for layer in layer_files(build, role).values():
                tools.unpack(layer, shared)
            for blob in payload_of(build, role).blobs:
                if blob.part.name.startswith("images/"):
                    (shared / blob.part.name).write_bytes(content_of(blob))
        root = staged / name / "root"
        root.parent.mkdir(parents=True)
        subprocess.run(["cp", "-al", shared, root], check=True)
        unpack_node_files(tarball, root)
        documents(build / "seeds" / f"{name}.iso", staged / name / "seed")


def unpack_node_files(tarball: Path, root: Path) -> None:
    """Unpack the node files of a node tarball into an existing folder."""
    packed = subprocess.run(["tar", "-xOf", tarball, NODE_FILES], check=True, capture_output=True).stdout
    subprocess.run(["tar", "-xz", "-C", root], input=packed, check=True)


def documents(iso: Path, target: Path) -> None:
    """Extract the documents of a seed, which are all its files except the tarball."""
    target.mkdir()
    names = ("user-data", "meta-data", "network-config", "manifest", "first-boot")
    wanted = [word for name in names for word in ("-extract", f"/{name}", str(target / name))]
    subprocess.run(["xorriso", "-osirrox", "on", "-indev", iso, *wanted], check=True, capture_output=True)
    for name in names:
        (target / name).chmod(0o644)


def members(tarball: Path) -> list[str]:
    """Return the names of all files in a tar.gz, without folders."""
    paths = subprocess.run(["tar", "-tzf", tarball], check=True, capture_output=True, text=True).stdout.splitlines()
    return sorted(name.removeprefix("./") for name in paths if not name.endswith("/"))


def size(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.iterdir())


# ---- node files and seeds of many workers


def workers(project: Project, rounds: int) -> tuple[list[Goal], list[str]]:
    """Compare the time for the tokens, node files and seeds of new workers.

    The payloads, the control planes' keys and the tokens of the first FEW workers exist before.
    """
    file = scale.cluster_file(project, WORKERS)
    whole = file.read_text()
    file.write_text(whole.replace(f"count: {WORKERS}", f"count: {FEW}"))
    project.remember(file.stem)
    project.doit(f"cluster={file}", "payload", "node:worker-1")
    build = project.root / "build" / file.stem
    work = project.root / "work"
    key, listed, template = template_of(project, file, work)
    file.write_text(whole)
    before = work / "before"
    shutil.copytree(build, before)
    store = file.with_name(f"{file.name}.secrets")
    shutil.copytree(store, work / "store")
    history = file.with_suffix(".history").read_bytes()
    ours: list[Run] = []
    theirs: list[Run] = []
    for number in range(rounds):
        tell(f"{WORKERS} workers, {number + 1} of {rounds}")
        for folder, copy in ((build, before), (store, work / "store")):
            shutil.rmtree(folder)
            shutil.copytree(copy, folder)
        file.with_suffix(".history").write_bytes(history)
        measure.sync_pending()
        ours.append(measure.run(project.command(f"cluster={file}", "node"), project.root))
        out = work / "out"
        shutil.rmtree(out, ignore_errors=True)
        out.mkdir()
        measure.sync_pending()
        theirs.append(measure.run(by_hand("workers", template, key, listed, out), project.root))
    assert len(list((work / "out" / "seeds").iterdir())) == WORKERS
    shutil.rmtree(work)
    bake, hand = (median(run.seconds for run in runs) for runs in (ours, theirs))
    return [Goal(f"tokens, node files and seeds of {WORKERS} workers", bake, hand, 1, "the script, on all cores")], []


def template_of(project: Project, file: Path, work: Path) -> tuple[Path, Path, Path]:
    """Return the signing key, the list of machines, and a template made from the files of worker-1."""
    build = project.root / "build" / file.stem
    template = work / "template"
    (template / "root").mkdir(parents=True)
    unpack_node_files(build / "nodes" / "worker-1.tar", template / "root")
    documents(build / "seeds" / "worker-1.iso", template / "seed")
    store = file.with_name(f"{file.name}.secrets")
    token = json.loads((store / "tokens.json").read_text())["content"]["worker-1"]
    for path in template.rglob("*"):
        if path.is_file() and not path.is_symlink():
            data = path.read_bytes().replace(token.encode(), b"TOKEN").replace(b"worker-1", b"NAME")
            path.write_bytes(data.replace(b"172.16.8.1", b"ADDRESS"))
    listed = work / "list"
    hosts = range(1, WORKERS + 1)
    listed.write_text("".join(f"worker-{at} 172.16.{8 + at // 256}.{at % 256}\n" for at in hosts))
    return store / "signing.key", listed, template


# ---- certificates


def certificates(project: Project, rounds: int) -> tuple[list[Goal], list[str]]:
    """Compare the certificates of control planes with etcd, which have every kind of certificate."""
    work = project.root / "work"
    cas = authorities(work / "cas")
    goals = []
    facts = []
    for machines in MACHINES:
        lines = requests(machines)
        listed = work / "list"
        listed.write_text("".join(lines))
        ours = work / "ours"
        theirs = work / "theirs"
        commands = {"ours": (issue(cas, listed, ours), ours)}
        commands |= {"openssl": (by_hand("certificates", cas, listed, theirs), theirs)}
        medians = in_turns(commands, ROOT, rounds)
        check(lines, cas, ours, theirs)
        title = f"{len(lines)} keys and certificates of {machines} machines"
        goals.append(Goal(title, medians["ours"], medians["openssl"], 1, "openssl, on all cores"))
        rates = ", ".join(f"{name} {len(lines) / seconds:.0f}" for name, seconds in medians.items())
        facts.append(f"certificates a second, {machines} machines: {rates}")
    shutil.rmtree(work)
    return goals, facts


def issue(*arguments: Path) -> list[str]:
    return [sys.executable, "-m", "tests.bench.issue", *map(str, arguments)]


def authorities(folder: Path) -> Path:
    """Create a CA of each kind with openssl. Return the folder."""
    folder.mkdir(parents=True)
    for spec in AUTHORITIES:
        path = folder / spec.name
        command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc"]
        command += ["-subj", f"/CN={spec.common_name}", "-days", "3652"]
        command += ["-keyout", f"{path}.key", "-out", f"{path}.crt"]
        subprocess.run(command, check=True, capture_output=True)
    return folder


def requests(machines: int) -> list[str]:
    """Return one line for each certificate of these control planes: path|ca|subject|uses|names."""
    cluster = samples.ha()
    lines = []
    for number in range(machines):
        address = Address(IPv4Address(0xAC100800 + number), IPv4Network("172.16.0.0/16"))  # 172.16.8.0 and on
        network = cluster.nodes[0].network._replace(addresses=(address,))
        node = cluster.nodes[0]._replace(name=f"control-{number + 1}", network=network)
        for spec in profiles_of(cluster, node):
            uses = ",".join(use for use, wanted in (("serverAuth", spec.server), ("clientAuth", spec.client)) if wanted)
            names = spec.sans.names(cluster, node) if spec.sans is not None else ()
            sans = ",".join(f"{'IP' if name[0].isdigit() else 'DNS'}:{name}" for name in names)
            organization = f"/O={spec.organization}" if spec.organization else ""
            subject = f"{organization}/CN={spec.common_name}"
            lines.append(f"{node.name}/{spec.name}|{spec.authority}|{subject}|{uses}|{sans}\n")
    return lines


def check(lines: Sequence[str], cas: Path, *outs: Path) -> None:
    """Check that all certificates exist, and that the last ones have the same names and a valid signature."""
    name, ca, *_ = lines[-1].split("|")
    names_signed = []
    for out in outs:
        assert len(list(out.glob("*/*.crt"))) == len(lines) == len(list(out.glob("*/*.key")))
        subprocess.run(
            ["openssl", "verify", "-CAfile", cas / f"{ca}.crt", out / f"{name}.crt"], check=True, capture_output=True
        )
        certificate = pki.load_certificate((out / f"{name}.crt").read_bytes())
        names_signed.append((certificate.subject, certificate.issuer))
    assert names_signed[0] == names_signed[-1]


def tell(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
