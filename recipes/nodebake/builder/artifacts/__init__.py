"""Build the artifacts for machines: payloads, node tarballs, seed ISOs and disk images."""
