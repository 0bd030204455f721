"""Integration tests of the manual and its procedures."""
