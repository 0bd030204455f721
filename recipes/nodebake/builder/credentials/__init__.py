"""The secret store, and the certificates, tokens and kubeconfigs derived from it."""
