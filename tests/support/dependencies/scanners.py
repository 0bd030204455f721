"""Run Trivy and Grype without a network, on databases of planted advisories."""

import json
import os
import shutil
import sqlite3
import subprocess
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, Literal, NamedTuple

from nodebake.builder.sources.binaries import MODULES
from nodebake.builder.sources.golang import COMPILER_FLAGS, find_go
from tests.support.needs import unavailable

DATE = "2026-01-01T00:00:00Z"


class Advisory(NamedTuple):
    """An advisory for all versions below `fixed` of a source package of Debian 13, or of a Go module."""

    ecosystem: Literal["deb", "go-module"]
    package: str
    fixed: str


Findings = set[tuple[Advisory, str]]  # each with the name of the affected component


def run(name: str, home: Path, *arguments: str | Path) -> str:
    """Run a scanner with its settings and caches in `home`, and return its output."""
    if (program := shutil.which(name)) is None:
        unavailable(f"{name} not found: install it, for example as conda-forge's package {name}")
    environment = {
        "HOME": str(home),
        "GRYPE_CHECK_FOR_APP_UPDATE": "false",
        "GRYPE_DB_AUTO_UPDATE": "false",
        "GRYPE_DB_VALIDATE_AGE": "false",
        "TRIVY_DISABLE_TELEMETRY": "true",
        "TRIVY_SKIP_DB_UPDATE": "true",
        "TRIVY_SKIP_VERSION_CHECK": "true",
    }
    result = subprocess.run([program, *arguments], cwd=home, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return result.stdout


def _numbered(advisories: Sequence[Advisory]) -> dict[str, Advisory]:
    return {f"CVE-2099-{number}": advisory for number, advisory in enumerate(advisories, 1000)}


def trivy(document: Path, advisories: Sequence[Advisory], home: Path) -> Findings:
    """Scan a bill of materials with a database of Trivy's schema 2."""
    by_id = _numbered(advisories)
    rows = []
    for name, (ecosystem, package, fixed) in by_id.items():
        rows.append(["vulnerability", name, json.dumps({"Severity": "HIGH"})])
        if ecosystem == "deb":
            rows.append(["debian 13", package, name, json.dumps({"FixedVersion": fixed})])
        else:
            rows.append(["go::planted", package, name, json.dumps({"VulnerableVersions": [f"<{fixed}"]})])
    folder = home / ".cache/trivy/db"
    folder.mkdir(parents=True)
    (folder / "metadata.json").write_text(json.dumps({"Version": 2, "UpdatedAt": DATE, "DownloadedAt": DATE}))
    subprocess.run(
        [find_go().program, "run", *COMPILER_FLAGS, Path(__file__).with_name("trivy_database.go"), folder / "trivy.db"],
        cwd=MODULES / "etcd",  # its go.sum pins bbolt
        env=os.environ | {"CGO_ENABLED": "0"},
        input=json.dumps(rows).encode(),
        check=True,
    )
    report = json.loads(run("trivy", home, "sbom", "--format=json", document))
    return {
        (by_id[finding["VulnerabilityID"]], finding["PkgName"])
        for result in report.get("Results", ())
        for finding in result.get("Vulnerabilities", ())
    }


def grype(document: Path, advisories: Sequence[Advisory], home: Path) -> Findings:
    """Scan a bill of materials with a database of Grype's schema 6."""
    by_id = _numbered(advisories)
    path = home / "planted.db"
    with closing(sqlite3.connect(path)) as database, database:
        database.execute("create table db_metadata (build_timestamp datetime, model int, revision int, addition int)")
        _insert(database, "db_metadata", build_timestamp=DATE, model=6, revision=1, addition=0)
    run("grype", home, "db", "import", path)  # creates all other tables
    shutil.copyfile(home / ".cache/grype/db/6/vulnerability.db", path)
    with closing(sqlite3.connect(path)) as database, database:
        for provider in ("debian", "github", "nvd"):
            _insert(database, "providers", id=provider, date_captured=DATE)
        release = {"major_version": "13", "minor_version": "", "channel": ""}
        _insert(database, "operating_systems", id=13, name="debian", release_id="debian", **release)
        for name, advisory in by_id.items():
            _plant(database, name, advisory)
    run("grype", home, "db", "import", path)
    report = json.loads(run("grype", home, f"sbom:{document}", "--output=json"))
    return {(by_id[match["vulnerability"]["id"]], match["artifact"]["name"]) for match in report["matches"]}


def _plant(database: sqlite3.Connection, name: str, advisory: Advisory) -> None:
    """Add an advisory to Grype's database. Advisories for Go itself come from the NVD, which names products by CPE."""
    is_debian = advisory.ecosystem == "deb"
    if advisory.package == "stdlib":
        provider = "nvd"
        table = "affected_cpe_handles"
        subject = {"cpe_id": _insert(database, "cpes", part="a", vendor="golang", product="go")}
    else:
        provider = "debian" if is_debian else "github"
        table = "affected_package_handles"
        package = _insert(database, "packages", ecosystem=advisory.ecosystem, name=advisory.package)
        subject = {"package_id": package, "operating_system_id": 13 if is_debian else None}
    details = _insert(database, "blobs", value=json.dumps({"id": name}))
    handle = _insert(
        database, "vulnerability_handles", name=name, status="active", provider_id=provider, blob_id=details
    )
    versions = {"type": "deb" if is_debian else "go", "constraint": f"< {advisory.fixed}"}
    ranges = _insert(database, "blobs", value=json.dumps({"ranges": [{"version": versions}]}))
    _insert(database, table, vulnerability_id=handle, blob_id=ranges, **subject)


def _insert(database: sqlite3.Connection, table: str, **row: object) -> Any:
    """Add a row unless a unique index has it already. Return the row's ID."""
    statement = f"insert into {table} ({', '.join(row)}) values ({', '.join('?' * len(row))})"  # noqa: S608
    statement += " on conflict do update set rowid = rowid returning rowid"
    return database.execute(statement, [*row.values()]).fetchall()[0][0]
