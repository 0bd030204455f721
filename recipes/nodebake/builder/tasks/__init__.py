"""The doit front end: the steps of a build, and when each one runs again."""
