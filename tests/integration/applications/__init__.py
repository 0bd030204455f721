"""Integration tests of Helm charts, the operator's objects, and the applications that they install."""
