"""Pull, write and check OCI images."""
