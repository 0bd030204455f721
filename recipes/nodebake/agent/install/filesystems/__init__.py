"""Set up the data disks, the mirror of the boot disks, and etcd's file system."""
