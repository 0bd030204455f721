"""Check the paths between the machines, and through the pod network.

A setting of this machine that is certain to be in the way is a problem for `nodebake status` and `nodebake health`.
Probes of other machines give only warnings, because a machine that is starting fails them too. Installations and
updates never wait for these checks: a rollback would not change the host's firewall.
"""
