"""Check the applications and backups of the whole cluster from a control plane, and publish the result."""
