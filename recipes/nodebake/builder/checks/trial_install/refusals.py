"""Describe why the API server or Helm has refused something, without the values, which may be secret."""

import difflib
import json
import re
from contextlib import suppress
from typing import Final

import yaml

from nodebake.builder.checks.trial_install.api_server import ApiServer
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.model.settings import leaves
from nodebake.builder.render import kinds
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.errors import BakeError

CHART_REMEDY: Final = "correct the values or the chart. `helm template` shows the objects"
# The parts of the server's messages that quote a value
_VALUE = re.compile(r'(?<= value): ("(\\.|[^"\\])*"|\S*[{\[].*[}\]](?=: |$)|[^\s:]+)|, got .*|(?<!values): ".*"$')
_SHORTEST_SECRET: Final = 6  # characters


def reason(status: Object) -> str:
    """Return the reason in the Status of a refusal. A cause's further lines are values, or a diff of two objects."""
    causes = [item for item in kinds.values_at(status, ("details", "causes")) if item.get("field", "<nil>") != "<nil>"]
    message = re.sub(r"^failed to create typed patch object \(.*?\): (errors:\s*)?", "", status["message"])
    texts = [f"{cause['field']}: {cause['message']}" for cause in causes] or re.split(r"\n  (?=\.\S+: )", message)
    return "; ".join(sorted({_VALUE.sub("", text.partition("\n")[0]) for text in texts}))[:1000]


def error(server: ApiServer, manifest: Manifest, status: Object) -> BakeError:
    """Return the error for a refused object. For an unknown field, suggest one from the server's schemas."""
    text = reason(status)
    remedy = CHART_REMEDY if manifest.release else "correct the manifest"
    if unknown := re.search(r"(\w+): field not declared", text):
        version = manifest.content["apiVersion"]
        schemas = server.request("GET", f"/openapi/v3/{'apis' if '/' in version else 'api'}/{version}").text
        for similar in difflib.get_close_matches(unknown[1], set(re.findall(r'"(\w+)":{', schemas)), n=1, cutoff=0.8):
            remedy = f"check the indentation of {similar}" if similar == unknown[1] else f"Did you mean {similar}?"
    problem = f"kube-apiserver rejects {kinds.title(manifest.content)[:300]}: {text}"
    return BakeError(problem, where=manifest.where, remedy=remedy)


def without_values(message: str, values: str) -> str:
    """Return a message of Helm in one line, with "..." for each of the operator's values. Template names stay."""
    forms = set()
    with suppress(yaml.YAMLError):
        for _, text in leaves(list(yaml.load_all(values, yaml.BaseLoader))):
            quoted = json.dumps(text, ensure_ascii=False)[1:-1]
            forms |= {*text.splitlines(), quoted, quoted.replace('\\"', '"').replace("'", "\\'")}
    quoted_forms = [form for form in forms if len(form) >= _SHORTEST_SECRET and form in message]
    hidden = map(re.escape, sorted(quoted_forms, key=len, reverse=True))
    pattern = "|".join([r"([\w./-]{1,200}/templates/[\w./-]+)", *hidden])
    return " ".join(re.sub(pattern, lambda match: match[1] or "...", message).split())
