"""A rehearsal: the workloads of a site, running offline in a small temporary lab."""
