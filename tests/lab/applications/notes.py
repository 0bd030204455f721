"""The images of the chart `notes`, and access to its database. The release must be in the namespace `default`."""

from pathlib import Path

from tests.lab.applications import third_party
from tests.lab.applications.releases import Release
from tests.lab.harness.lab import Lab
from tests.lab.harness.workload import write_image
from tests.support import upstream

CREATE_TABLE = "CREATE TABLE notes (text text PRIMARY KEY)"
RELEASE = Release("notes", "notes", {"migrations": [CREATE_TABLE], "query": "SELECT text FROM notes ORDER BY text"})


def write_images(folder: Path) -> list[Path]:
    """Write the images with Debian's PostgreSQL and with golang-migrate, and return their paths."""
    files = {"migrate": upstream.program("migrate", "migrate", "-tags=postgres")}
    return [
        third_party.postgresql_image(folder / "postgresql.tar"),
        write_image(folder / "migrate.tar", "lab.local/migrate:1", files, Entrypoint=["/migrate"]),
    ]


def sql(lab: Lab, statement: str) -> list[str]:
    """Run a statement in the database's pod, and return the rows. Columns are separated by `|`."""
    return _in_database(lab, "psql", "--username=notes", "-Atc", statement).splitlines()


def application_rows(lab: Lab) -> list[str]:
    """Return the rows that the application gets with its own query and password."""
    return lab.kubectl("exec", "deployment/notes", "--", "sh", "-c", 'psql -Atc "$QUERY"').stdout.splitlines()


def schema(lab: Lab) -> str:
    """Return golang-migrate's record of the schema, such as `2` or `2 (dirty)`."""
    [version] = sql(lab, "SELECT version || CASE WHEN dirty THEN ' (dirty)' ELSE '' END FROM schema_migrations")
    return version


def dump(lab: Lab) -> str:
    """Return the last dump of the upgrade hook."""
    return _in_database(lab, "cat", "/dumps/notes.sql")


def dump_count(lab: Lab) -> int:
    """Return how often the first upgrade hook has run."""
    return len(_in_database(lab, "cat", "/dumps/runs").splitlines())


def _in_database(lab: Lab, *command: str) -> str:
    return lab.kubectl("exec", "notes-database-0", "--", *command).stdout
