"""Helpers for tests of the sites, clusters and records of earlier releases."""
