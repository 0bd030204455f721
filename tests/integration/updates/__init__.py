"""Integration tests of updates, rollouts and rollbacks."""
