"""The formats of signed manifests, payloads and installation media, and the disk that the installer writes."""
