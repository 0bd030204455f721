"""A check with the notes of the last one finds what a complete check finds. Helm and the server are real."""

from pathlib import Path

import pytest

from nodebake.builder.checks.trial_install.helm import Release
from nodebake.builder.checks.trial_install.notes import Notes
from nodebake.builder.formats.helm import ChartInputs
from nodebake.builder.site import history, last_build
from nodebake.builder.tasks.prepare import prepare_build
from nodebake.builder.tasks.steps.charts import Charts
from nodebake.builder.util.errors import BakeErrors
from nodebake.builder.util.warning_kinds import Kind
from tests.support.applications.chart_site import (
    ADMISSION,
    ENFORCE,
    HAS,
    HOOK,
    Site,
    claim,
    custom,
    definition,
    deployment,
    item,
    only_if,
    service,
)
from tests.support.applications.charts import job
from tests.support.builder.build_host import FILE, Host
from tests.support.updates.receipts import send

pytestmark = [pytest.mark.built, pytest.mark.gate]  # they need helm
KEY = bytes(32)
LIMITS = "spec: {limits: [{type: PersistentVolumeClaim, max: {storage: 1Gi}}]}"


class NotingSite(Site):
    """Keeps notes as a build does."""

    def findings(self, *, is_quick: bool) -> tuple[list[str], set[str]]:
        """Return the errors, or else the warnings and images. Also return the names of the installed releases."""
        notes = Notes()
        if is_quick:
            notes.read(self.folder / "notes", KEY)
        installed = set()
        install = Release.install

        def watch(release: Release) -> None:
            if not release.is_reused:
                installed.add(release.chart.name)
            install(release)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Release, "install", watch)
            try:
                result = self.check(notes=notes)
            except BakeErrors as caught:
                return sorted(map(str, caught.errors)), installed
        if is_quick:
            notes.write(self.folder / "notes", KEY)
        return [*map(str, result.warnings), result.describe_images()], installed

    def compare(self, *expected: str) -> set[str]:
        """Assert that both checks agree, and find each text. Return the releases that the quick check installs."""
        quick, installed = self.findings(is_quick=True)
        assert quick == self.findings(is_quick=False)[0]
        assert [text for text in expected if text not in "\n".join(quick)] == [], quick
        return installed

    def edit(self, release: str, values: str) -> None:
        (self.folder / release).write_text(values)


@pytest.fixture
def site(tmp_path: Path, binaries: Path) -> NotingSite:
    return NotingSite(tmp_path, binaries)


def test_an_edit_reaches_the_parts_that_can_see_it_and_no_others(site: NotingSite) -> None:
    label = "{{ .Values.label }}"
    archive = site.chart(
        "bystander",
        deployment("bystander", pod="hostPID: true", selector=label, label=label),
        item("Secret", "generated", "stringData: {password: x{{ randAlpha 20 }} }"),
        job("hook", "hook:1", "helm.sh/hook: pre-install"),
        values="label: new\nobsolete: hunter2",
    )
    site.previous["app/bystander"] = {1: ChartInputs(archive.read_bytes(), "label: old")}
    site.chart("labels", item("Namespace", f"team, labels: {{ {ENFORCE}: {label} }}"), values="label: privileged")
    site.chart("tenant", deployment("a, namespace: team", pod="hostPID: true"))
    site.chart("writer", item("ConfigMap", "flag", f"data: {{a: {label} }}"), values="label: small")
    looked_up = 'dig "data" "a" "small" (lookup "v1" "ConfigMap" "app" "flag")'
    site.chart(
        "reader",
        only_if(f'eq ({looked_up}) "large"', item("Ingress", "a", "spec: {rules: [{}]}", "networking.k8s.io/v1")),
    )
    site.chart("kinds", only_if(".Values.enabled", definition("Gadget")))
    site.chart("curious", only_if(f'{HAS} "gadget.test/v1"', deployment("curious", pod="hostPID: true")))
    site.chart("first", service("first").replace("nodePort: 0", "nodePort: {{ .Values.port }}"), values="port: 30001")
    site.chart("second", service("second", port=30002))
    site.chart("widgets", custom("Widget", "a", "size: 5"))
    site.chart("claims", claim("data, namespace: limited", "2Gi"))
    site.chart("owner", item("ConfigMap", label), values="label: own")
    site.objects = [definition("Widget"), item("Namespace", "limited"), item("ConfigMap", "taken, namespace: app")]
    everything = site.findings(is_quick=True)[1]
    assert len(everything) == len(site.entries)
    assert b"generated" not in (site.folder / "notes").read_bytes()

    site.edit("labels", "label: baseline")
    site.edit("writer", "label: large")
    site.edit("kinds", "enabled: true")
    installed = site.compare(
        "pod-security:Deployment/team/a",
        "unserved-object:Ingress/app/a",
        "pod-security:Deployment/app/curious",
        "pod-security:Deployment/app/bystander",
        "rejected-upgrade:Deployment/app/bystander",
        "changing-secret:Secret/app/generated",
        "unused-value:app/bystander/obsolete",
        "hook:1",
    )
    assert installed == {"labels", "tenant", "writer", "reader", "kinds", "curious", "owner"}

    site.edit("first", "port: 30002")
    site.edit("owner", "label: taken")
    site.objects[0] = definition("Widget").replace("self < 9", "self < 3")
    site.objects.append(item("LimitRange", "a, namespace: limited", LIMITS))
    installed = site.compare("already allocated", "is also in", "failed rule", "maximum storage usage")
    assert installed == {"first", "second", "widgets", "claims", "owner", "reader", "writer"}


def test_a_policy_judges_unchanged_releases_with_its_new_parameters(site: NotingSite) -> None:
    rules = "resourceRules: [{apiGroups: [''], apiVersions: [v1], resources: [services], operations: [CREATE]}]"
    rule = "validations: [{expression: 'object.metadata.name != params.data.name'}]"
    policy = f"spec: {{paramKind: {{apiVersion: v1, kind: ConfigMap}}, matchConstraints: {{ {rules} }}, {rule} }}"
    parameters = "paramRef: {name: banned, namespace: default, parameterNotFoundAction: Allow}"
    binding = f"spec: {{policyName: a, validationActions: [Deny], {parameters} }}"
    site.objects = [
        item("ConfigMap", "banned", "data: {name: other}"),
        item("ValidatingAdmissionPolicy", "a", policy, ADMISSION),
        item("ValidatingAdmissionPolicyBinding", "a", binding, ADMISSION),
    ]
    site.chart("web", service(f"web, {HOOK}"))
    site.findings(is_quick=True)
    site.objects[0] = item("ConfigMap", "banned", "data: {name: web}")
    site.compare("denied request")


def test_an_object_that_only_a_lookup_reveals_makes_the_check_complete(site: NotingSite) -> None:
    limits = item("LimitRange", "a", LIMITS)
    site.chart("hidden", only_if('and .Values.enabled (lookup "v1" "Namespace" "" "default")', limits))
    site.chart("tenant", claim("data", "2Gi"))
    site.findings(is_quick=True)
    site.edit("hidden", "enabled: true")
    site.compare("maximum storage usage")


def test_a_new_release_keeps_the_labels_of_another_charts_namespace(site: NotingSite) -> None:
    site.chart(
        "labels", item("Namespace", f"team, labels: {{ {ENFORCE}: restricted}}"), deployment("a, namespace: team")
    )
    assert "pod-security:Deployment/team/a" in str(site.findings(is_quick=True)[0])
    site.chart("new")
    site.entries[-1] = site.entries[-1].replace("namespace: app", "namespace: team")
    site.compare("pod-security:Deployment/team/a")


def test_a_receipt_ends_a_rejected_upgrade_but_hides_no_abandoned_claim(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nodebake.builder.tasks.steps.charts.native_programs", lambda *_: site.programs)
    label = "{{ .Values.label }}"
    site.chart("web", deployment("web", selector=label, label=label))
    host = Host(site.folder)
    file = host.file("ha.yaml", f"{FILE}helmCharts: [{site.entries[0]}]\nextraObjects: [own.yaml]\n")

    def warnings(name: str, *, has_database: bool = True) -> set[str]:
        database = (
            "apiVersion: apps/v1\nkind: StatefulSet\n"
            f"metadata: {{name: {name}}}\n"
            "spec:\n"
            "  selector: {matchLabels: {a: db}}\n"
            "  template: {metadata: {labels: {a: db}}, spec: {containers: [{name: db, image: db}]}}\n"
            "  volumeClaimTemplates:\n"
            "    - metadata: {name: data}\n"
            "      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}\n"
        )
        host.file("own.yaml", database if has_database else item("ConfigMap", "a"))
        host.file("web", f"label: {name}")
        build = host.create_build(file)
        prepare_build(build, is_update=True)
        Charts(build).run(None)
        history.recorded(build)
        last_build.record(build, [], lambda _: pytest.fail("no machine was built"))
        found = {warning.kind for warning in build.host.progress.warning_log.entries}
        return found & {Kind.REJECTED_UPGRADE, Kind.ABANDONED_CLAIM}

    assert warnings("old") == set()
    assert warnings("new", has_database=False) == {Kind.REJECTED_UPGRADE}
    send(host.create_build(file), 2)
    assert warnings("new") == {Kind.ABANDONED_CLAIM}


def test_a_rejected_upgrade_stays_until_the_base_has_the_change(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nodebake.builder.tasks.steps.charts.native_programs", lambda *_: site.programs)
    label = "{{ .Values.label }}"
    site.chart("web", deployment("web", selector=label, label=label))
    host = Host(site.folder)
    file = host.file("ha.yaml", f"{FILE}helmCharts: [{site.entries[0]}]\nextraObjects: [own.yaml]\n")

    def warnings(values: str, text: str, since: int | None = None) -> str:
        host.file("web", values)
        host.file("own.yaml", item("ConfigMap", "a", f"data: {{a: {text} }}"))
        build = host.create_build(file, since=since)
        prepare_build(build)
        Charts(build).run(None)
        history.recorded(build)
        last_build.record(build, [], lambda _: pytest.fail("no machine was built"))
        return "\n".join(map(str, build.host.progress.warning_log.entries))

    assert "-upgrade" not in warnings("label: old", "first")
    assert "app/web cannot be upgraded from generation 1" in warnings("label: new", "first")
    with monkeypatch.context() as patch:
        patch.setattr(Release, "_run", lambda *_, **__: pytest.fail("Helm has run for an edited object"))
        assert "app/web cannot be upgraded from generation 1" in warnings("label: new", "second")
        assert "-upgrade" not in warnings("label: new", "second", since=2)
