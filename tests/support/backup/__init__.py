"""Helpers for tests of backups, volumes and restores."""
