"""The node's side of backups and restores. Only this package reads and writes the data in volumes."""
