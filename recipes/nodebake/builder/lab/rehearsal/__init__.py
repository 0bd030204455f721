"""A rehearsal: the installation, update and rollback of a site, running offline in a small temporary lab."""
