"""Integration tests of keys, certificates, access control and untrusted input."""
