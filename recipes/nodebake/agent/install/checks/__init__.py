"""Refuse an artifact that does not fit this machine or its cluster, before anything changes."""
