"""The build warns about values that do nothing, and about Secrets that change in each upgrade. Helm is the real one."""

import json
from pathlib import Path

import pytest

from tests.support import upstream
from tests.support.applications.chart_site import Site, item, only_if
from tests.support.builder.progress import by_name

pytestmark = pytest.mark.built  # they need helm

DEFAULTS = """\
replicaCount: 1
image: {tag: a, pullPolicy: Always}
labels: {}
backup: {enabled: false, resources: {requests: {cpu: 1}}}
"""
SETTINGS = """\
data:
  count: "{{ .Values.replicaCount }} {{ .Values.image.tag }} {{ .Values.image.pullPolicy }}"
  digest: "{{ .Values.image.digest }}"
  labels: {{ toJson .Values.labels | quote }}
  random: {{ randAlpha 9 }}
  time: {{ now | quote }}
  template: "{{ tpl (.Values.greeting | default "") . }}"
  computed: "{{ get .Values (print "com" "puted") }}"
  {{- if .Values.backup.enabled }}
  backup: "{{ .Values.backup.schedule }} {{ with .Values.backup }}{{ .keep }}{{ end }}"
  cpu: "{{ with .Values.backup.resources }}{{ .requests.cpu }}{{ end }}"
  dashed: "{{ index .Values "backup-host" }}"
  resources: {{ toJson .Values.backup.resources | quote }}
  {{- end }}
  {{- if lookup "v1" "Namespace" "" "default" }}
  live: "{{ .Values.live }}"
  {{- end }}
"""
EFFECTIVE = """\
shared: &shared {a: b}
labels: {<<: *shared, any: label}
global: {domain: example.test}
greeting: "{{ .Values.city }}"
city: Oslo
computed: 1
live: 1
backup-host: a
backup: {schedule: daily, keep: 3, resources: {limits: {cpu: 1}}}
database: {enabled: false, port: 1, optional: 1}
"""
MISTAKES = """\
replicacount: 2
image:
  replicaCount: 2
  pulPolicy: Never
  digestValue: a
app:
  labels: {a: b}
database: {prot: 1}
nonsense: hunter2
image.tag: b
requests: {cpu: 2}
"""
FILES = {
    "Chart.yaml": json.dumps(
        {
            "apiVersion": "v2",
            "name": "app",
            "version": "1.0.0",
            "dependencies": [{"name": "db", "version": "1.0.0", "alias": "database", "condition": "database.enabled"}],
        }
    ),
    "values.yaml": DEFAULTS,
    "charts/db/Chart.yaml": "{apiVersion: v2, name: db, version: 1.0.0}",
    "charts/db/values.yaml": "port: 5432",
    "charts/db/templates/a.yaml": "# {{ .Values.port }} {{ .Values.optional }}",
}


@pytest.fixture
def site(tmp_path: Path, binaries: Path) -> Site:
    return Site(tmp_path, binaries)


def test_a_place_stays_readable_if_a_random_name_resembles_its_path(site: Site) -> None:
    encoded = site.folder.name[::-1]  # the chart's own text is no secret
    name = f'{{{{ "{encoded}" | splitList "" | reverse | join "" }}}}'
    rest = only_if('lookup "v1" "Namespace" "" "default"', f"data: {{name: {name} }}")
    site.chart("app", item("ConfigMap", "a", rest), values="unknown: 1")

    [warning] = site.check().warnings

    assert warning.text.startswith(f"{site.folder}/app:1:1: unknown has no effect")


def test_only_values_without_any_effect_are_warnings(site: Site) -> None:
    template = item("ConfigMap", "{{ .Release.Name }}", SETTINGS)
    site.chart("good", template, values=EFFECTIVE, files=FILES)
    site.chart("bad", template, values=MISTAKES, files=FILES)
    site.chart("first", "# {{ .Values.ofFirst }}", values="ofFirst: 1\nofSecond: 1\nofNobody: 1")
    site.chart("second", "# {{ .Values.ofSecond }}")
    site.entries[-1] = site.entries[-1].replace("valuesFile: second", "valuesFile: first")
    podinfo = upstream.file("charts/podinfo-6.9.2.tgz")
    (site.folder / "web").write_text("podinfo: {replicaCount: 2}\nui: {messaage: a}\nresources: {limits: {cpu: 1}}")
    site.entries.append(f"{{name: web, chart: {podinfo}, valuesFile: web}}")

    warnings = {name: text.removeprefix(f"{site.folder}/") for name, text in by_name(site.check().warnings).items()}

    assert {name: (text.partition(" ")[0], text.rpartition(". ")[2]) for name, text in warnings.items()} == {
        "unused-value:app/bad/replicacount": ("bad:1:1:", "Did you mean replicaCount?"),
        "unused-value:app/bad/image.replicaCount": ("bad:3:3:", "Did you mean replicaCount?"),
        "unused-value:app/bad/image.pulPolicy": ("bad:4:3:", "Did you mean image.pullPolicy?"),
        "unused-value:app/bad/app": ("bad:6:1:", "Did you mean labels?"),
        "unused-value:app/bad/database.prot": ("bad:8:12:", "Did you mean database.port?"),
        "unused-value:app/bad/nonsense": ("bad:9:1:", "Remove it, or see `helm show values`"),
        "unused-value:app/bad/image.tag": (
            "bad:10:1:",
            "Write nested keys instead: a dot separates keys only in `helm --set`",
        ),
        "unused-value:app/bad/image.digestValue": ("bad:5:3:", "Did you mean image.digest?"),
        "unused-value:app/bad/requests": ("bad:11:1:", "Did you mean backup.resources.requests?"),
        "unused-value:app/first/ofNobody": ("first:3:1:", "Remove it, or see `helm show values`"),
        "unused-value:default/web/podinfo": ("web:1:1:", "Did you mean replicaCount?"),
        "unused-value:default/web/ui.messaage": ("web:2:6:", "Did you mean ui.message?"),
    }
    assert "hunter2" not in str(warnings)


def secret(name: str, value: str = "randAlphaNum 20", hook: str = "") -> str:
    metadata = f"{name}, annotations: {{helm.sh/hook: '{hook}'}}" if hook else name
    return item("Secret", metadata, f"data: {{user: YQ==, password: {{{{ {value} | b64enc }}}} }}")


def kept(name: str, hook: str = "") -> str:
    old = f'dig "data" "password" "" (lookup "v1" "Secret" "app" "{name}") | b64dec'
    return secret(name, f"{old} | default (randAlphaNum 20)", hook)


def test_only_a_password_that_each_upgrade_replaces_is_a_warning(site: Site) -> None:
    pair = "stringData: {tls.crt: {{ quote $ca.Cert }}, tls.key: {{ quote $ca.Key }} }"
    site.chart(
        "plain",
        secret("random"),
        secret("signing-key", 'genPrivateKey "ecdsa"'),
        secret("each-time", hook="pre-install,pre-upgrade"),
        secret("once", hook="pre-install"),
        secret("given", ".Values.password | default (randAlphaNum 20)"),
        secret("hash", 'htpasswd "admin" .Values.password'),
        secret("time", 'print now " " (now | unixEpoch) " " (now | date "2006-01-02T15:04:05.000Z")'),
        '{{ $ca := genCA "a" 1 }}\n' + item("Secret", "webhook", pair),
        values="password: hunter2",
    )
    site.chart(
        "careful",
        kept("kept"),
        kept("hook", "pre-install,pre-upgrade"),
        only_if(".Release.IsUpgrade", kept("later")),
        secret("forgotten"),
    )
    warnings = by_name(site.check().warnings)
    names = ("random", "signing-key", "each-time", "forgotten")
    assert set(warnings) == {f"changing-secret:Secret/app/{name}" for name in names}
    assert "0.yaml: Secret app/random gets a new password in each" in warnings["changing-secret:Secret/app/random"]
