"""A deterministic simulation of rollouts. A seed chooses a cluster, its builds, and a history of faults and commands.

The decisions come from the agent's own functions. The simulation replaces the code around them that needs disks, the
network, etcd or time. All builds descend from each other and have full bundles: history_simulation.py covers the rest.

    media.py, machine.py, cluster.py            the state
    follower.py, coordinator.py, commands.py    the actors, like the packages in agent/update/
    invariants.py                               what must hold at each step
    history.py                                  time and random events
    ending.py                                   the way from the last state to the target
"""
