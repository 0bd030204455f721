"""The names, archives and catalogs of container images."""
