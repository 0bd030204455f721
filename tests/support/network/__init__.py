"""Helpers for tests of machine networks, pod networks and network policies."""
