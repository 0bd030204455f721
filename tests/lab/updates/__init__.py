"""Lab tests of updates, rollouts and rollbacks."""
