"""Integration tests of backups, volumes and restores."""
