"""The build graph: the steps of a build, and when each one runs again."""
