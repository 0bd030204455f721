"""Find mistakes in the operator's Kubernetes objects by reading them, without an API server."""
