"""Copy the data of volumes to the backup target, and restore it."""
