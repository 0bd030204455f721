"""The rules for backups: which claims they cover, their intervals, and access to the backup target."""
