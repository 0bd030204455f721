"""Read the cluster file: YAML text -> Cluster. Every error has its place in the file."""
