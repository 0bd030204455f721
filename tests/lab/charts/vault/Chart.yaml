apiVersion: v2
name: vault
description: A web server with a volume and a generated key. It answers with the key, and with the pod that first wrote to the volume.
version: 1.0.0
