"""The operating system of the machines: Debian 13 as a kernel and one read-only image."""
