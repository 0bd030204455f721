"""Lab tests of a machine's operating system, files and settings."""
