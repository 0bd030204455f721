"""Paths, ports, exit codes and formats that the build host and all machines agree on.

This is the only part of the agent that the build host imports. Machines with different versions of the agent exchange
these formats during a rollout, so parsers ignore fields that they do not know.
"""
