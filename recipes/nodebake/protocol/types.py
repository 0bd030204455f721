"""Types that all layers of the agent use."""

from __future__ import annotations

from typing import Any

Json = dict[str, Any]
