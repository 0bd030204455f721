apiVersion: v1
kind: ConfigMap
metadata: {name: migration}
data:
  statement: {{ quote .Values.statement }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: migration
  annotations: {helm.sh/hook: pre-upgrade}
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      containers:
        - name: migrate
          image: lab.local/postgresql:1
          command: [psql, "postgres://bank:bank@bank/bank", --command, {{ quote .Values.statement }}]
