"""The code that builds the artifacts. docs/explanation/architecture.md describes each folder."""

import os

# Else pydantic looks for plugins in every package that is installed, at each start.
os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "__all__")
