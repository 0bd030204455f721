{{- $existing := lookup "v1" "Secret" .Release.Namespace "notes" }}
apiVersion: v1
kind: Secret
metadata: {name: notes}
data:
  password: {{ if $existing }}{{ $existing.data.password }}{{ else }}{{ randAlphaNum 20 | b64enc }}{{ end }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: notes-dumps}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Service
metadata: {name: notes-database}
spec:
  selector: {app: notes-database}
  ports: [{port: 5432}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: notes-database}
spec:
  serviceName: notes-database
  selector:
    matchLabels: {app: notes-database}
  template:
    metadata:
      labels: {app: notes-database}
    spec:
      containers:
        - name: server
          image: lab.local/postgresql:1
          env:
            - {name: PGDATA, value: /data/postgresql}
            - {name: POSTGRES_DB, value: notes}
            - {name: POSTGRES_USER, value: notes}
            - {name: POSTGRES_PASSWORD, valueFrom: {secretKeyRef: {name: notes, key: password}}}
          readinessProbe:
            tcpSocket: {port: 5432}
            periodSeconds: 3
            timeoutSeconds: 10
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: dumps, mountPath: /dumps}
      volumes:
        - {name: dumps, persistentVolumeClaim: {claimName: notes-dumps}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 1Gi}}
