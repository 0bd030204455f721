"""The control planes' part of a rollout: give machines their turns, and finish the update."""
