"""Generate the reference of the agent's metrics from their help texts, and that of the alerts from their rules."""

import re

from nodebake.agent.metrics.gauges import Gauge
from nodebake.protocol.paths import RUNBOOK
from tests.support.monitoring import prometheus

_PLACEHOLDERS = {"$labels.instance": "MACHINE", "$labels.claim": "CLAIM", "$value": "N"}


def metrics() -> str:
    """Return the table of metrics."""
    rows = [f"| `{gauge.metric}` | {gauge.value} |\n" for gauge in Gauge]
    return "".join(["| metric | meaning |\n|---|---|\n", *rows])


def alerts() -> str:
    """Return the table of alerts. Each name links to the alert's runbook_url."""
    rows = []
    for rule in prometheus.own_rules()["groups"][0]["rules"]:
        if "alert" in rule:
            link = rule["annotations"]["runbook_url"].removeprefix(f"file://{RUNBOOK}/")
            summary = re.sub(r"\{\{ (\S+) \}\}", lambda match: _PLACEHOLDERS[match[1]], rule["annotations"]["summary"])
            cells = (f"[`{rule['alert']}`]({link})", summary, rule["labels"]["severity"], rule.get("for", "0m"))
            rows.append(f"| {' | '.join(cells)} |\n")
    return "".join(["| alert | meaning | severity | after |\n|---|---|---|---|\n", *rows])
