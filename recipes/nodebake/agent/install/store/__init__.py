"""Obtain and keep a machine's blobs, layers and generations."""
