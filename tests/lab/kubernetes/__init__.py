"""Lab tests of Kubernetes' control plane, settings and versions."""
