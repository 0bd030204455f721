"""Helpers for tests of components, packages and their downloads."""
