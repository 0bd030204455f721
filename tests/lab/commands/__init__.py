"""Lab tests of the command line: `doit`, `nodebake` and `kubectl nodebake`."""
