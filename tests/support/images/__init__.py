"""Helpers for tests of container images and registries."""
