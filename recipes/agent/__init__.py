"""The agent: Nodebake's program on the machines.

Each payload has this package, as /opt/nodebake/current/agent. It imports nothing else from recipes, and needs only
Python's standard library. The controller also needs the package cryptography.

`status`, `health` and `diagnose` change nothing on the machine. They also work if files are missing or damaged, if
systemd is not running, or if the installation is incomplete: they report such a problem instead of a traceback.

    __main__.py      starts one of the programs
    cli.py           command line for administrators
    apply.py         runs apply and rollback in a unit of their own
    status.py        collects the state of the machine
    certificates.py, confinement.py, endpoints.py, firstboot.py, objects.py, servers.py, units.py
                     the parts of the status
    report.py        formats the status for the terminal
    warn.py          reports the warnings once a day
    diagnose.py      writes the archive for support
    scrub.py         removes secrets from the archive
    etcd_commands.py the part of the command line that works on etcd
    backups.py       writes and opens backups of etcd
    etcd.py          the client for etcd; makes room in etcd's database
    system.py        reads files and runs programs, also for a machine whose disk is mounted elsewhere
    node.py          reads which machine this is
    daemons.py       the table of daemons, their ports and their health endpoints
    api.py           the client for the Kubernetes API
    fetch.py         downloads the payload of a machine with thin media
    install/         first boot, apply and rollback
    api_wait.py      delays units until an API server is ready
    kubelet_certificate.py
                     issues the first certificate of a control plane's kubelet
    audit.py         writes a second audit log
    cluster_commands.py
                     the commands update and images
    content/         serves payloads, images and updates; on control planes
    update/          updates the whole cluster
    controller/      applies objects, approves certificates, manages tokens and labels; on control planes
    member/          starts, heals and restores etcd; on machines with an etcd member
"""
