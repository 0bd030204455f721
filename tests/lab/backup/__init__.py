"""Lab tests of backups, volumes and restores."""
