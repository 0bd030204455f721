"""Integration tests of the build's tasks, checks and artifacts."""
