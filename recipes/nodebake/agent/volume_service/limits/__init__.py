"""Limit each provisioned volume to its size, and report the claims and the disks that run short."""
