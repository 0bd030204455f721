"""Update the whole cluster from one signed update bundle.

`nodebake update` checks the bundle on one control plane, and starts a rollout. The coordinator, which runs on the
control planes, gives assignments to the machines. The follower, which runs on every machine, prepares the machine's
artifact, activates it when the machine has an assignment, and reports.

The progress of a machine is not stored: the machine reports it. The rollout only says when a machine acts. The
manifest decides what a machine installs, and every machine verifies the manifest's signature itself.

A bundle that rotates shared keys has several rounds. Each round is a whole update with a manifest of its own.
"""
