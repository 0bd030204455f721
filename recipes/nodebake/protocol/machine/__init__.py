"""A machine's network, disks, memory and daemons, and the changes that restart the daemons."""
