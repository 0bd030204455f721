"""The content service of each control plane: payloads, container images and update bundles, over HTTPS.

The service needs neither etcd nor an API server, because machines need their payloads before either exists. Only
requests of administrators, and of workers with a bootstrap token, need both.
"""
