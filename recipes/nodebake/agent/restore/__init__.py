"""Save what only a lost site needs, and restore such a site from the backup target: `nodebake restore site`."""
