"""One machine's part of an update: decide what it lacks, prepare and activate that, and report."""
