"""The code that builds the artifacts. .github/INTERNALS.md describes each folder."""
