apiVersion: v1
kind: ConfigMap
metadata:
  name: notes-migrations
  annotations: {helm.sh/hook: "post-install,pre-upgrade", helm.sh/hook-weight: "0"}
data:
  {{- range $index, $sql := .Values.migrations }}
  {{ add1 $index }}_notes.up.sql: {{ quote $sql }}
  {{- end }}
---
# Each run overwrites the dump, and adds a line to /dumps/runs.
apiVersion: batch/v1
kind: Job
metadata:
  name: notes-dump
  annotations: {helm.sh/hook: pre-upgrade, helm.sh/hook-weight: "1"}
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      containers:
        - name: dump
          image: lab.local/postgresql:1
          command: [sh, -ec, "date >>/dumps/runs; pg_dump --file=/dumps/notes.sql"]
          env:
            {{- include "notes.connection" . | nindent 12 }}
          volumeMounts: [{name: dumps, mountPath: /dumps}]
      volumes:
        - {name: dumps, persistentVolumeClaim: {claimName: notes-dumps}}
---
# golang-migrate fails if the database has a version for which there is no file.
apiVersion: batch/v1
kind: Job
metadata:
  name: notes-migrate
  annotations: {helm.sh/hook: "post-install,pre-upgrade", helm.sh/hook-weight: "2"}
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      initContainers:
        - name: wait
          image: lab.local/postgresql:1
          command: [sh, -c, "until pg_isready; do sleep 2; done"]
          env:
            {{- include "notes.connection" . | nindent 12 }}
      containers:
        - name: migrate
          image: lab.local/migrate:1
          args: [-path=/migrations, "-database=postgres:///notes?sslmode=disable", up]
          env:
            {{- include "notes.connection" . | nindent 12 }}
          volumeMounts: [{name: migrations, mountPath: /migrations}]
      volumes:
        - {name: migrations, configMap: {name: notes-migrations}}
