apiVersion: apps/v1
kind: Deployment
metadata: {name: notes}
spec:
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: notes}
  template:
    metadata:
      labels: {app: notes}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: lab.local/postgresql:1
          command: [sleep, infinity]
          env:
            {{- include "notes.connection" . | nindent 12 }}
            - {name: QUERY, value: {{ quote .Values.query }}}
          readinessProbe:
            exec: {command: [sh, -c, 'psql --command="$QUERY"']}
            periodSeconds: 5
            timeoutSeconds: 20
