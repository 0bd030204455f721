"""Bring the whole cluster to its target: the generation of the last confirmed plan (protocol/updates/target.py).

Each actor has a package. `command` shows a plan on one control plane, and its confirmation moves the target and starts
a rollout. `coordinator` runs on the control planes, and gives assignments to the machines. `machine` runs everywhere:
it prepares what the machine lacks, activates that when the machine has an assignment, and reports.

The progress of a machine is not stored: the machine reports it. The rollout only says when a machine acts. The
target's manifests decide what a machine installs, and every machine verifies their signatures itself.

A bundle that rotates shared keys has several rounds. Each round is a whole update with a manifest of its own.
"""
