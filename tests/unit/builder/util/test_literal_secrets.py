"""Secrets that are written out are found, and references to secrets are not."""

import base64
import re
import tarfile

import pytest

from nodebake.builder.util.installation import RECIPES
from nodebake.builder.util.literal_secrets import in_file, in_template, in_yaml
from tests.support import upstream
from tests.support.upstream_files import FILES

PEM = f"-----BEGIN PRIVATE KEY-----\n{'A' * 64}\n-----END PRIVATE KEY-----\n"


@pytest.mark.parametrize(
    "text",
    [
        "secretKey: hunter2",
        "s3: {existingSecret: '', secretKey: hunter2}",
        "apiToken: hunter2",
        "oidc: {clientSecret: hunter2}",
        "secret: Hunter2!",
        f"webhookSecret: {'2f' * 16}",
        "password: 735192",
        "password: password",
        "SMTP_PASS: hunter2",
        "env: [{name: DB_PASSWORD, value: hunter2}]",
        "url: postgres://app:hunter2@db/app",
        "args: [--api-token=hunter2]",
        "config: |\n  [database]\n  password = hunter2\n",
        f"key: {PEM!r}".replace("'", '"'),
        f"tls.key: {base64.b64encode(PEM.encode()).decode()}",
        "a: [\npassword: hunter2 # invalid YAML",
    ],
)
def test_a_secret_is_found(text):
    findings = list(in_yaml(text))
    assert findings and not any(finding.value in finding.description for finding in findings if "2" in finding.value)


@pytest.mark.parametrize(
    "text",
    [
        "{existingSecret: db, secretName: db, passwordKey: password, tlsSecret: shop.tls, secret: db-login}",
        "{password: '', token: null, apiKey: ~, usePassword: true, createSecret: 'false', secret: {}}",
        "{existingSecret: db, secretKey: pw2}",
        "{secretKey: admin-password, existingSecretKey: pw2, privateKey: tls.key}",
        "existingSecret: {name: db, password: pw2}",
        "data: [{secretKey: pw2, remoteRef: {key: db}}]",
        "password: '{{ .Values.global.password }}'",
        "{password: $(DB_PASSWORD), token: '${TOKEN}', apiKey: $KEY, clientSecret: '$__file{/etc/secret}'}",
        "{token: /var/run/secrets/token, privateKey: /etc/tls/a.pem, password: <your password>}",
        "env: [{name: DB_PASSWORD, valueFrom: {secretKeyRef: {name: db, key: password}}}]",
        "env: [{name: PASSWORD_FILE, value: pw2}, {name: TLS_SECRET, value: shop-tls}]",
        "urls: ['postgres://app:$(PASSWORD)@db/app', 'https://db:8443/a@b', 'ssh://git@a.test/b']",
        "script: |\n  TOKEN=$(cat /token)\n  password = read()\n",
        "key: '-----BEGIN PRIVATE KEY----- ... -----END PRIVATE KEY-----'",
        "# password: hunter2",
        "{? [a]: b, c: &c [*c]}",
    ],
)
def test_a_reference_is_no_secret(text):
    assert list(in_yaml(text)) == []


@pytest.mark.parametrize(
    ("data", "lines"),
    [
        ("pin: hunter2", [8]),
        ('pin: {{ "hunter2" | b64enc }}', [8]),
        ("user: {{ .Values.user }}\n  password: hunter2", [10]),
        ("user: admin\n  password: {{ .Values.password | quote }}", []),
        ("{{- toYaml .Values.data | nindent 2 }}", []),
    ],
)
def test_a_template_has_a_secret_unless_it_computes_the_value(data, lines):
    start = (
        "{{- /* A comment\n*/ -}}\n{{- if .Values.login }}\nkind: Secret\nmetadata:\n  name: {{ .Release.Name }}-a\n"
    )
    template = f"---\n{start}stringData:\n  {data}\n{{{{- end }}}}\n"
    assert [finding.line for finding in in_template(template)] == lines


@pytest.mark.parametrize(
    ("text", "lines"),
    [
        ("[Service]\nExecStart=/usr/bin/mysqldump --user=backup --password=hunter2 shop\n", [2]),
        ("#!/bin/sh\nagent \\\n  --api-token='hunter2' \\\n  --verbose\n", [3]),
        ("machine files.example.org login backup password hunter2\n", [1]),
        ("# for curl\r\ndefault\r\n  login backup\r\n  password hunter2\r\n", [4]),
        ('agent --password="$1" --token=$TOKEN2 --password-file=/etc/agent --token=/run/agent/token\n', []),
        ("case $1 in\n  --password=*) shift ;;\nesac\n", []),
        ("password requisite pam_pwquality.so retry=3\n", []),
        ("This machine is monitored. Never share your login or password with anybody.\n", []),
    ],
)
def test_a_file_has_a_secret_in_a_command_or_in_the_format_of_netrc(text, lines):
    assert [finding.line for finding in in_file(text)] == lines


def test_the_examples_in_the_documents_have_no_secret():
    for page in RECIPES.glob("docs/**/*.md"):
        for example in re.findall(r"```yaml\n(.*?)```", page.read_text(), re.DOTALL):
            assert "kind: Secret" in example or not list(in_yaml(example)), page


@pytest.mark.built  # needs the downloads
@pytest.mark.parametrize("name", [name for name in FILES if name.startswith("charts/")])
def test_real_charts_have_no_secret(name):
    with tarfile.open(upstream.file(name)) as archive:
        for member in archive:
            if re.search(r"/(values|templates/.*)\.yaml$", member.name):
                search = in_template if "/templates/" in member.name else in_yaml
                assert not list(search(archive.extractfile(member).read().decode())), member.name
