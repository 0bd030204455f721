# One PostgreSQL server with a volume of the default storage class. third_party.py builds its image.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: postgresql, namespace: default}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Service
metadata: {name: postgresql, namespace: default}
spec:
  selector: {app: postgresql}
  ports: [{port: 5432}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: postgresql, namespace: default}
spec:
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: postgresql}
  template:
    metadata:
      labels: {app: postgresql}
    spec:
      containers:
        - name: server
          image: lab.local/postgresql:1
          env:
            - {name: PGDATA, value: /data/postgresql}
            - {name: POSTGRES_DB, value: notes}
            - {name: POSTGRES_USER, value: notes}
            - {name: POSTGRES_PASSWORD, value: notes}
          volumeMounts: [{name: data, mountPath: /data}]
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: postgresql}}
