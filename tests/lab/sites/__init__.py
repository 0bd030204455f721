"""Lab tests of site directories and their history in Git."""
