# The server of bank.py. applications/third_party.py builds its image.
apiVersion: v1
kind: Service
metadata: {name: bank, namespace: default}
spec:
  selector: {app: bank}
  ports: [{port: 5432}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: bank, namespace: default}
spec:
  serviceName: bank
  selector:
    matchLabels: {app: bank}
  template:
    metadata:
      labels: {app: bank}
      annotations:
        nodebake.local/backup-command: pg_basebackup --format=tar --wal-method=fetch --checkpoint=fast --pgdata=-
        nodebake.local/backup-path: /data/postgresql
    spec:
      containers:
        - name: server
          image: lab.local/postgresql:1
          env:
            - {name: PGDATA, value: /data/postgresql}
            - {name: PGDATABASE, value: bank}
            - {name: PGUSER, value: bank}
            - {name: POSTGRES_DB, value: bank}
            - {name: POSTGRES_USER, value: bank}
            - {name: POSTGRES_PASSWORD, value: bank}
          readinessProbe:
            tcpSocket: {port: 5432}
            periodSeconds: 3
            timeoutSeconds: 10
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 5Gi}}
