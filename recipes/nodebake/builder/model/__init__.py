"""Immutable data types, and functions that depend only on these types."""
