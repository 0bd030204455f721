"""The lab: the machines of a built cluster, booted on the build host."""
