"""Integration tests of metrics, alerts and logs."""
