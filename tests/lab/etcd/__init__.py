"""Lab tests of etcd's members, faults and repairs."""
