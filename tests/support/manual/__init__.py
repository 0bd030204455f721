"""Helpers for tests of the manual and its procedures."""
