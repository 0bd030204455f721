# The database of plant.py. applications/third_party.py builds its image.
# recipes/docs/survive-a-server-loss.md shows these settings as tested.
apiVersion: v1
kind: Namespace
metadata: {name: plant}
---
apiVersion: postgresql.cnpg.io/v1
kind: Cluster
metadata: {name: db, namespace: plant}
spec:
  instances: 3
  imageName: lab.local/postgresql:15
  storage: {size: 1Gi}
  affinity: {podAntiAffinityType: required}
  postgresql:
    synchronous: {method: any, number: 1}
  smartShutdownTimeout: 1 # by default, version 1.30 waits three minutes for the writer to disconnect
---
# Kubernetes chooses the node port. The writer reads it only once.
apiVersion: v1
kind: Service
metadata: {name: outside, namespace: plant}
spec:
  type: NodePort
  selector: {cnpg.io/cluster: db, cnpg.io/instanceRole: primary}
  ports: [{port: 5432}]
