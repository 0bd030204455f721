"""Metrics for Prometheus. snapshot.py collects them as root, and server.py serves them without privileges."""
