"""The content service of each control plane: payloads, container images and updates, over HTTPS.

    store.py        files by SHA-256, and named entries that refer to them
    replication.py  copies entries from the other control planes
    server.py       TLS, limits, and who may do what
    main.py         starts the service; payloads, and requests of other control planes
    registry.py     the OCI distribution API
    relay.py        passes orders and reports of an update between the coordinator and the machines
    client.py       the client that machines and commands use
    images.py       `nodebake images`

The service needs neither etcd nor an API server, because machines need their payloads before either exists.
"""
