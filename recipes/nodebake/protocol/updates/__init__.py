"""Generations and their ancestry, the cluster's target, rollouts, key rotations and receipts."""
