"""Update and roll back applications that have keys, databases and corrections, using `kubectl nodebake`."""

import base64
import json
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import pytest

from nodebake.builder.formats import update_directory
from nodebake.builder.model.resources import resource
from tests.lab.applications import notes
from tests.lab.applications.releases import CHARTS, Release, helm_charts
from tests.lab.harness import checks, workload
from tests.lab.harness.checks import get, items
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, install, run_steps, switched_on
from tests.lab.harness.updates import on_workstation
from tests.support import upstream
from tests.support.builder.doit_runs import last_bundle

CLUSTER = "applications"
REBUILT_IMAGE = "lab.local/app:1"
NEW_CONTENT = f"new content under the same tag: {REBUILT_IMAGE}"
ENFORCE = "pod-security.kubernetes.io/enforce"
OWN_SECRET = "own-key"
# It takes longer than Helm's default timeout of five minutes. The table is locked only at the end.
SLOW_MIGRATION = (
    "SELECT pg_sleep(310); ALTER TABLE notes ADD COLUMN size integer GENERATED ALWAYS AS (length(text)) STORED"
)
WRONG_MIGRATION = "ALTER TABLE misspelled ADD COLUMN author text"

# The releases as they are first installed. Each one meets another obstacle in the rollback.
ADDED = Release("added", "vault")  # the update adds it
SWITCHED = Release("switched", "vault")  # the update replaces its generated key with an existing Secret
CORRECTED = Release("corrected", "web", {"port": 8081})  # an administrator corrects the port on site
RESTRICTED = Release("restricted", "web", namespace="tenant")  # the update tightens its Namespace's Pod Security
RELABELLED = Release("relabelled", "web")  # the update changes its selectors
REBUILT = Release("rebuilt", "web", {"image": REBUILT_IMAGE})  # the update changes its image's content and its pod
UNCHANGED = Release("unchanged", "web", {"image": REBUILT_IMAGE})  # the update changes only its image's content
CRASHING = Release("crashing", "web")  # later updates make it crash
WEB_SERVERS = (CORRECTED, RESTRICTED, RELABELLED, REBUILT, UNCHANGED, CRASHING)
OLD_ANSWERS = {
    "corrected": "old",
    "restricted": "old",
    "relabelled": "old",
    "rebuilt": "old old-code",
    "unchanged": "old old-code",
    "crashing": "old",
}
NEW_ANSWERS = {
    "corrected": "new",
    "restricted": "new",
    "relabelled": "new",
    "rebuilt": "new new-code",
    "unchanged": "old new-code",
    "crashing": "old",
}

INSTALLED, GOOD, CRASHES, CRASHES_AGAIN, FAILS_TO_MIGRATE = range(1, 6)


def releases_of(generation: int) -> list[Release]:
    """Return a generation's releases. The database is last, so that its slow migration delays no other release."""
    if generation == INSTALLED:
        return [SWITCHED, *WEB_SERVERS, notes.RELEASE]
    crashing = CRASHING
    if generation >= CRASHES:
        crashing = CRASHING.with_values(message=f"attempt-{generation}", crashAfter=10)
    migrations = [notes.CREATE_TABLE, SLOW_MIGRATION]
    if generation == FAILS_TO_MIGRATE:
        migrations.append(WRONG_MIGRATION)
    return [
        REBUILT.with_values(message="new"),
        UNCHANGED,
        ADDED,
        SWITCHED.with_values(existingSecret=OWN_SECRET),
        CORRECTED.with_values(message="new", port=8080),
        RESTRICTED.with_values(message="new", restricted=True),
        RELABELLED.with_values(message="new", tier="frontend"),
        crashing,
        notes.RELEASE.with_values(migrations=migrations, query="SELECT text, size FROM notes ORDER BY text"),
    ]


def write_cluster(bake: Baker, generation: int) -> None:
    folder = bake.project.clusters
    is_first = generation == INSTALLED
    if is_first:
        notes.write_images(folder)
    if generation <= GOOD:
        (folder / "code").write_text("old-code" if is_first else "new-code")
        (folder / "app.tar").unlink(missing_ok=True)
        workload.archive(folder / "app.tar", REBUILT_IMAGE, {"code": folder / "code"})
    labels = {} if is_first else {ENFORCE: "restricted"}
    (folder / "tenant.json").write_text(json.dumps(resource("v1", "Namespace", RESTRICTED.namespace, labels=labels)))
    bake.write(
        CLUSTER,
        "addons: {metricsServer: false, networkPolicy: false}",
        "images: [busybox.tar, app.tar, postgresql.tar, migrate.tar]",
        "extraObjects: [tenant.json]",
        f"acknowledgedWarnings: [no-backup-target, 'rejected-upgrade:Deployment/default/{RELABELLED.name}']",
        helm_charts(folder, releases_of(generation)),
    )


def build_bundle(bake: Baker, generation: int) -> None:
    write_cluster(bake, generation)
    bake.run(CLUSTER, "update", f"since={min(generation - 1, GOOD)}")
    kept = bake.project.root / f"build/bundle-{generation}"  # the next build moves the bundle
    update_directory.keep(last_bundle(bake.project.root / "build" / CLUSTER), kept)


@dataclass
class Site:
    """The running cluster, its build host, and the state that later steps compare with.

    Attributes:
        vaults: Release name -> the vault's first answer, which has its key and the first pod of its volume.
        dump: The dump from before the slow migration.
    """

    lab: Lab
    bake: Baker
    vaults: dict[str, str] = field(default_factory=dict)
    dump: str = ""

    def update(self, generation: int, *, timeout_s: int = 180, pauses: bool = False) -> str:
        """Upload a bundle, confirm its plan, and return the output."""
        [bundle] = self.bake.project.root.glob(f"build/bundle-{generation}/*.tar")
        command = f"kubectl nodebake update {bundle} --yes --canary=5 --timeout={timeout_s}"
        output = on_workstation(self.lab, command, int(pauses), 3 * BOOT)
        assert ("paused" if pauses else "finished") in output, output
        return output


@pytest.fixture
def site(bake: Baker) -> Iterator[Site]:
    """The lab is a fixture, so that it still runs when `pytest --pdb` stops at a failed step."""
    upstream.helm()
    write_cluster(bake, INSTALLED)
    bake.run(CLUSTER)
    with switched_on(bake, CLUSTER) as lab:
        yield Site(lab, bake)


def test_a_rollback_returns_to_what_ran(site: Site) -> None:
    run_steps(
        site,
        install_the_applications,
        correct_a_value_with_helm,
        update_with_a_slow_migration,
        roll_back,
        ship_the_update_again,
        pause_for_a_crash_loop,
        pause_for_a_second_crash_loop,
        pause_for_a_failed_migration,
        return_with_the_last_good_bundle,
    )


def install_the_applications(site: Site) -> None:
    lab = site.lab
    install(lab)
    lab.wait(lambda: len(items(lab, "secrets", "-l=owner=helm,name=notes,status=deployed")), BOOT, "notes is installed")
    for name in (SWITCHED.name, notes.RELEASE.name):
        checks.wait_pods(lab, f"app={name}", 1)
    notes.sql(lab, "INSERT INTO notes VALUES ('before')")
    assert notes.schema(lab) == "1"
    remember_vault(site, SWITCHED)


def correct_a_value_with_helm(site: Site) -> None:
    lab = site.lab
    assert CORRECTED.answer(lab) != OLD_ANSWERS[CORRECTED.name]
    on_workstation(lab, f"{upstream.helm()} upgrade {CORRECTED.name} {CHARTS / CORRECTED.chart} --set=port=8080")
    lab.wait(lambda: answers(lab) == OLD_ANSWERS, BOOT, "all web servers answer")
    status = lab.workstation("kubectl nodebake status --cluster")
    lab.wait(lambda: lab.namespaces.run(status), BOOT, "all machines are healthy")


def update_with_a_slow_migration(site: Site) -> None:
    """The build host writes the later bundles while the migration runs."""
    lab = site.lab
    build_bundle(site.bake, GOOD)
    lab.kubectl("create", "secret", "generic", OWN_SECRET, f"--from-literal=key={stored_key(lab, SWITCHED)}")
    delete_the_immutable_deployment(lab)
    with ThreadPoolExecutor(1) as pool:
        update = pool.submit(site.update, GOOD, timeout_s=3600)
        lab.wait(lambda: update.done() or notes.schema(lab) == "2 (dirty)", BOOT, "the migration runs")
        assert not update.done(), update.result()
        migration_pods = migration_pod_ids(lab)
        for generation in (CRASHES, CRASHES_AGAIN, FAILS_TO_MIGRATE):
            build_bundle(site.bake, generation)
        output = update.result()

    assert NEW_CONTENT in output, output
    assert migration_pod_ids(lab) == migration_pods, output
    notes.sql(lab, "INSERT INTO notes VALUES ('after')")
    remember_vault(site, ADDED)
    site.dump = notes.dump(lab)
    assert "\nbefore\n" in site.dump and "size integer" not in site.dump, site.dump
    check_updated(site, output, dump_count=1)


def roll_back(site: Site) -> None:
    """The data stays migrated. The old chart's upgrade hooks would overwrite the dump, and then fail."""
    lab = site.lab
    output = on_workstation(lab, "kubectl nodebake update rollback --yes --canary=5 --timeout=180 <<<restore")
    assert "finished rolling back" in output and NEW_CONTENT in output, output
    assert f"removed Helm charts: default/{ADDED.name}" in output, output
    expected = {
        **OLD_ANSWERS,
        "switched": site.vaults["switched"],
        "Pod Security": None,
        "rows": ["after", "before"],
        "schema": "2",
        "dumps": 1,
    }
    check_state(lab, expected, output)
    assert notes.dump(lab) == site.dump
    assert not lab.kubectl("get", "deployment", ADDED.name, "--ignore-not-found").stdout, output
    for vault in (ADDED, SWITCHED):
        assert site.vaults[vault.name].split()[0] == stored_key(lab, vault), output


def ship_the_update_again(site: Site) -> None:
    """The added vault must find its volume and its key. The hooks run again, and find nothing to migrate."""
    delete_the_immutable_deployment(site.lab)
    output = site.update(GOOD)
    assert f"added Helm charts: default/{ADDED.name}" in output and "compared with the withdrawn" not in output, output
    check_updated(site, output, dump_count=2)


def pause_for_a_crash_loop(site: Site) -> None:
    check_crash_loop(site, CRASHES)


def pause_for_a_second_crash_loop(site: Site) -> None:
    """The workload is no worse than before this update, but it is worse than in the last good generation."""
    check_crash_loop(site, CRASHES_AGAIN)


def pause_for_a_failed_migration(site: Site) -> None:
    output = site.update(FAILS_TO_MIGRATE, pauses=True)
    assert 'relation "misspelled" does not exist' in output, output
    assert notes.schema(site.lab) == "3 (dirty)", output
    assert notes.dump_count(site.lab) == 3, output


def return_with_the_last_good_bundle(site: Site) -> None:
    """Three updates have failed since. Nothing has repeated the hooks, which would refuse the dirty schema."""
    check_updated(site, site.update(GOOD), dump_count=3, schema="3 (dirty)")


def check_crash_loop(site: Site, generation: int) -> None:
    output = site.update(generation, timeout_s=60, pauses=True)
    [pod] = items(site.lab, "pods", f"-l=app={CRASHING.name}")
    assert f"attempt-{generation}" in pod["spec"]["containers"][0]["args"][0], output
    assert f"a rollback would return to generation {GOOD}" in output, output
    assert pod["metadata"]["name"] in output.partition("paused after")[2], output
    site.lab.wait(
        lambda: get(site.lab, "pod", pod["metadata"]["name"])["status"]["containerStatuses"][0]["restartCount"],
        60,
        "the pod has crashed",
    )


def check_updated(site: Site, output: str, *, dump_count: int, schema: str = "2") -> None:
    """Assert that the applications of the good update run, with the original keys and data."""
    expected = {
        **NEW_ANSWERS,
        **site.vaults,
        "Pod Security": "restricted",
        "rows": ["after|5", "before|6"],
        "schema": schema,
        "dumps": dump_count,
    }
    check_state(site.lab, expected, output)


def check_state(lab: Lab, expected: Mapping[str, object], output: str) -> None:
    """Assert the state right after a command has finished. A failure shows all differences and the command's output."""
    state = {
        **answers(lab),
        **{vault.name: vault.answer(lab) for vault in (ADDED, SWITCHED) if vault.name in expected},
        "Pod Security": get(lab, "namespace", RESTRICTED.namespace)["metadata"]["labels"].get(ENFORCE),
        "rows": notes.application_rows(lab),
        "schema": notes.schema(lab),
        "dumps": notes.dump_count(lab),
    }
    differences = [
        f"{name}: {value!r}, not {expected[name]!r}" for name, value in state.items() if value != expected[name]
    ]
    assert not differences, "\n".join([*differences, output])


def answers(lab: Lab) -> dict[str, str]:
    return {release.name: release.answer(lab) for release in WEB_SERVERS}


def remember_vault(site: Site, vault: Release) -> None:
    key = stored_key(site.lab, vault)
    site.lab.wait(lambda: vault.answer(site.lab).startswith(f"{key} {vault.name}-"), 60, f"{vault.name} answers")
    site.vaults[vault.name] = vault.answer(site.lab)


def stored_key(lab: Lab, vault: Release) -> str:
    """Return the key in the Secret that a vault's chart has generated."""
    return base64.b64decode(get(lab, "secret", vault.name)["data"]["key"]).decode()


def delete_the_immutable_deployment(lab: Lab) -> None:
    """Helm cannot change a selector, so the operator deletes the Deployment before the update."""
    lab.kubectl("delete", "deployment", RELABELLED.name)


def migration_pod_ids(lab: Lab) -> list[str]:
    """Return the UIDs of the pods of the hook that migrates, except for pods that are being deleted."""
    pods = items(lab, "pods", "-l=job-name=notes-migrate")
    return [pod["metadata"]["uid"] for pod in pods if "deletionTimestamp" not in pod["metadata"]]
