"""A loss, a leak or a certain failure stops a build until the cluster file acknowledges it."""

import shutil
import subprocess
from dataclasses import replace

import pyrage
import pytest
from doit.control import TaskControl

from nodebake.builder.commands import graph, main
from nodebake.builder.commands.arguments import command_line
from nodebake.builder.commands.validate import run_checks
from nodebake.builder.credentials import encryption
from nodebake.builder.credentials.encryption import Key
from nodebake.builder.site import secret_files
from nodebake.builder.tasks.doit_plugin import runner
from nodebake.builder.tasks.prepare import prepare_build
from nodebake.builder.tasks.stops import check_stops
from nodebake.builder.util.errors import BakeErrors
from nodebake.builder.util.installation import PROJECT
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from tests.support.builder.build_host import FILE, Host
from tests.support.updates.receipts import send

pytestmark = pytest.mark.needs("git")
REGISTRY = "registries: [{host: registry.example.internal, username: a, passwordFile: password, machinesPull: all}]\n"
AUDIT = "kubernetes: {apiServer: {auditPolicy: {rules: [{level: Request, resources: [{resources: [secrets]}]}]}}}\n"
JOB = "{apiVersion: batch/v1, kind: Job, metadata: {name: a}, spec: {template: {spec: {containers: [{image: %s}]}}}}"


@pytest.fixture
def host(tmp_path):
    host = Host(tmp_path / "site")
    host.root.mkdir()
    git(host, "init")
    host.file("password", "hunter2\n")
    return host


def git(host, *words):
    subprocess.run(["git", *words], cwd=host.root, check=True, capture_output=True)


def stops_in_git(build):
    return [warning.name for warning in secret_files.warnings(build) if warning.stops]


def test_all_stops_are_listed_with_lines_that_acknowledge_them(host):
    git(host, "add", "password")
    build = host.create_build(host.file("ha.yaml", FILE + REGISTRY + AUDIT))
    prepare_build(build)
    with pytest.raises(BakeErrors) as caught:
        check_stops(build)
    lines = [str(error).splitlines()[-1] for error in caught.value.errors]
    assert lines == ['  - "logged-credentials:auditPolicy/secrets"', '  - "secret-in-git:password"']
    assert "hunter2" not in str(caught.value)

    pasted = "\n".join(["acknowledgedWarnings:", *lines])
    build = host.create_build(host.file("ha.yaml", FILE + REGISTRY + AUDIT + pasted))
    prepare_build(build)
    check_stops(build)


def test_validate_fails_and_names_the_stops(host):
    file = host.file("ha.yaml", FILE + REGISTRY)
    assert run_checks(host.create_build(file)).document["stops"] == ["secret-in-git:password"], "before the commit"
    host.file(".gitignore", "/password\n")
    assert not run_checks(host.create_build(file)).errors
    git(host, "add", "--force", "password")
    result = run_checks(host.create_build(file))
    assert result.document["stops"] == ["secret-in-git:password"] and len(result.errors) == 1
    assert result.document["checks"][0]["status"] == "failed"
    assert "[low-redundancy:etcd]" in result.text and "git tracks" not in result.text


def test_a_repository_that_git_refuses_is_not_taken_for_none(host, monkeypatch):
    git(host, "add", "password")
    build = host.create_build(host.file("ha.yaml", FILE + REGISTRY))
    monkeypatch.setenv("GIT_TEST_ASSUME_DIFFERENT_OWNER", "1")
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(host.file("gitconfig", "# no safe directories\n")))
    assert [warning.name for warning in secret_files.warnings(build)] == ["skipped-check:git"]

    git(host, "config", "--global", "--add", "safe.directory", host.root)
    assert [warning.name for warning in secret_files.warnings(build)] == ["secret-in-git:password"]


def test_a_rehearsal_does_not_stop(host):
    build = host.create_build(host.file("ha.yaml"), scratch=host.root / "lab")
    build.host.progress.warn(BakeWarning(Kind.NO_BACKUP_TARGET, "no backup", "shop/data"))
    check_stops(build)


def test_a_change_that_was_accepted_does_not_stop_later_builds(host):
    def check(subject, **arguments):
        build = host.create_build(file, **arguments)
        build.host.progress.warn(BakeWarning(Kind.REJECTED_UPGRADE, "rejected", subject))
        check_stops(build)

    file = host.file("ha.yaml", f"{FILE}extraObjects: [job.yaml]\n")
    host.file("job.yaml", JOB % "old")
    host.build(file)
    host.file("job.yaml", JOB % "new")
    check("Job/default/a", accept="Job/a")
    host.build(file, accept="Job/a")
    check("Job/default/a")
    with pytest.raises(BakeErrors):
        check("Job/default/other")
    with pytest.raises(BakeErrors):
        check("Job/default/a", since=2)


def test_a_receipt_that_lowers_the_base_revives_no_earlier_acceptance(host):
    file = host.file("ha.yaml", f"{FILE}extraObjects: [job.yaml]\n")
    host.file("job.yaml", JOB % "old")
    host.record(file)
    host.file("job.yaml", JOB % "new")
    host.record(file, accept="Job/a")
    send(host.update(file, since=2), 1)
    build = host.update(file)
    assert build.ownership.history().base.newest.number == 1
    build.host.progress.warn(BakeWarning(Kind.REJECTED_UPGRADE, "rejected", "Job/default/a"))
    with pytest.raises(BakeErrors, match="rejected"):
        check_stops(build)


def test_a_tracked_plain_store_stops_despite_the_name_for_password_files(host):
    file = host.file("ha.yaml", f"{FILE}acknowledgedWarnings: [secret-in-git]\n")
    build = host.record(file)
    git(host, "add", "--all")
    assert stops_in_git(build) == []
    (build.store_dir / "signing.key").touch()
    git(host, "add", "--force", build.store_dir)
    [warning] = secret_files.warnings(build)
    assert warning.name == "cluster-keys-in-git:ha.yaml.secrets" and not warning.matches(["secret-in-git"])


def test_the_encrypted_store_may_be_tracked_but_not_its_key(host, tmp_path):
    key = tmp_path / "key"
    key.write_text(f"# created today\n{pyrage.x25519.Identity.generate()}\n")
    key.chmod(0o600)
    file = host.file("ha.yaml")
    build = host.record(file, key=Key(key))
    encryption.encrypt(build.store_dir, build.key, [])
    host.file("unrelated.txt", f"{pyrage.x25519.Identity.generate()}\n")
    git(host, "add", "--all")
    git(host, "ls-files", "--error-unmatch", build.store_dir / encryption.ENCRYPTED)
    assert stops_in_git(build) == []

    copy = shutil.copy(key, host.root / "copy.txt")
    git(host, "add", copy)
    assert stops_in_git(host.create_build(file)) == ["cluster-keys-in-git:copy.txt"]
    assert stops_in_git(replace(build, key=Key(copy))) == ["secret-in-git:copy.txt"]


def test_a_tracked_site_key_is_one_of_the_clusters_keys(host, monkeypatch):
    monkeypatch.setattr("nodebake.builder.credentials.site_key.directory", lambda: host.root / "keys")
    (host.root / "site").mkdir()
    build = host.record(host.file("site/ha.yaml"))
    git(host, "add", "--all")
    assert stops_in_git(build) == [f"cluster-keys-in-git:{build.site_key.path().name}"]


def test_encrypt_names_a_tracked_secret_and_still_works(host, capsys):
    git(host, "add", "password")
    build = host.record(host.file("ha.yaml", FILE + REGISTRY))
    main.encrypt(build, [str(pyrage.x25519.Identity.generate().to_public())])
    assert "[secret-in-git:password]" in capsys.readouterr().err


def test_each_task_that_writes_for_the_site_waits_for_the_stops(host, monkeypatch):
    def needs(name):
        return {name}.union(*(needs(other) for other in tasks[name].task_dep))

    monkeypatch.setattr(command_line, "build", host.create_build(host.file("ha.yaml", f"{FILE}media: {{type: thin}}")))
    monkeypatch.setattr(command_line, "tasks", ["*"])
    dodo = graph.load(PROJECT / "dodo.py")
    public = [task.name for task in runner.create_tasks(dodo) if not task.name.startswith("_")]
    exempt = set()
    for name in public:
        command_line.tasks = [name]
        tasks = TaskControl(runner.create_tasks(dodo)).tasks
        if "_stops" not in needs(name) and any(tasks[other].actions for other in needs(name)):
            exempt.add(name if name == "lab:down" else name.partition(":")[0])
    assert exempt == {"admin", "binaries", "lab:down", "os", "packages", "schema"}


def test_a_build_that_continues_reports_only_the_stops(host, monkeypatch):
    git(host, "add", "password")
    build = host.create_build(host.file("ha.yaml", FILE + REGISTRY))
    monkeypatch.setattr(build, "examine_host", lambda: None)
    monkeypatch.setattr(command_line, "build", build)
    monkeypatch.setattr(command_line, "tasks", ["update"])
    tasks = runner.create_tasks(graph.load(PROJECT / "dodo.py"))
    outcome = runner.run(tasks, ["update"], build.paths.folder, always=False, keep_going=True)
    [error] = outcome.errors
    assert outcome.exit_code == 1 and not outcome.has_worked and "secret-in-git:password" in error
    assert not build.ownership.history().records


def test_a_tracked_kubeconfig_is_found_from_a_subdirectory(host):
    (host.root / "clusters").mkdir()
    build = host.create_build(host.file("clusters/ha.yaml"))
    (host.root / "build/ha").mkdir(parents=True, exist_ok=True)
    git(host, "add", "--force", host.file("build/ha/admin.conf", "key"))
    assert stops_in_git(build) == ["cluster-keys-in-git:admin.conf"]
