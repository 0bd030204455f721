"""Talk to etcd, keep its database small, back it up, and start and repair its members."""
