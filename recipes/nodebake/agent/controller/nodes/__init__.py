"""Let machines join the cluster: bootstrap tokens, certificate requests, labels and quotas."""
