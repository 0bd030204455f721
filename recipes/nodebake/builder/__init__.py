"""The code that builds the artifacts. docs/concepts.md describes each folder."""
