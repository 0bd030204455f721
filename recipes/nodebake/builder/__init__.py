"""The code that builds the artifacts. docs/explanation/architecture.md describes each folder."""
