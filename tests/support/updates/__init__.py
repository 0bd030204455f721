"""Helpers for tests of updates, rollouts and rollbacks."""
