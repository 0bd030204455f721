"""Write the receipts that sites send back, and forged ones."""

from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

from nodebake.builder.site import receipts
from nodebake.builder.site.context import Build
from nodebake.protocol.updates.receipt import Receipt
from tests.support.builder.build_host import NOW


def send(build: Build, number: int, order: int = 1, /, **fields: Any) -> Path:
    """Put the receipt of a finished update to generation `number` into its place.

    Args:
        order: Sets the sequence and the day, which is in the past.
        fields: Further attributes of Receipt.
    """
    generations = {record.generation.number: record.generation for record in build.ownership.history().records}
    receipt = Receipt(
        cluster=build.cluster.name,
        cluster_id=build.secrets.cluster_id,
        written=NOW - timedelta(days=30 - order),
        generation=generations[number],
        is_finished=True,
        base=generations[number],
        sequence=order,
    )
    path = receipts.path(build)
    path.parent.mkdir(exist_ok=True)
    path.write_text(replace(receipt, **fields).to_json())
    return path
