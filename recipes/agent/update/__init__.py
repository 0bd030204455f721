"""Update the whole cluster from one signed file.

    manifest.py     the signed list of what each machine shall run
    carried.py      reads the file, or the ISO that contains it
    messages.py     orders for all machines, and the report of each one
    versions.py     which changes are allowed, and which need a drain
    keys.py         how far a rotation of the shared keys has come

On control planes:

    command.py      `nodebake update`
    preflight.py    checks the cluster before anything changes
    record.py       stores the orders in the Kubernetes API
    turns.py        decides whose turn it is
    coordinator.py  carries these decisions out
    nodes.py        drains and annotates Nodes
    rounds.py       does the work between two rounds of a key rotation

On every machine:

    follower.py     asks for orders, and reports
    prepare.py      fetches and checks the machine's artifact
    switch.py       installs it, and goes back if the machine does not become healthy
    renewal.py      renews the credentials of kubelet and pods in a key rotation

Progress is not stored: it is what the machines report. Orders only say when a machine acts. What it installs is decided
by the manifest, whose signature every machine verifies itself.

A file that replaces shared keys has several rounds. Each round is a whole update with a manifest of its own.
"""
