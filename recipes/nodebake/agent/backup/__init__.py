"""The control plane's side of backups and restores. It calls the nodes, and trusts none of their answers."""
