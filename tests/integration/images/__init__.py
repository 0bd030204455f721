"""Integration tests of container images and registries."""
