"""Render templates, registry settings and Kubernetes objects."""
