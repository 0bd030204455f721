"""Helpers for tests of metrics, alerts and logs."""
