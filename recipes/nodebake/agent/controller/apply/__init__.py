"""Decide which of the cluster's objects are due, apply them, and report the result."""
