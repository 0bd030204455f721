"""File formats: archives, file systems, manifests and YAML."""
