"""The client for the Kubernetes API, and the parts that controllers are built from."""
