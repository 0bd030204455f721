{{- if .Values.api.nodePort }}
# GET /cgi-bin/write?NUMBER answers "ok" after the database has committed the statement.
apiVersion: v1
kind: ConfigMap
metadata: {name: notes-api}
data:
  write: |
    #!/bin/sh
    printf 'Content-Type: text/plain\r\n\r\n'
    echo "$STATEMENT" | /usr/lib/postgresql/*/bin/psql --quiet --set=ON_ERROR_STOP=1 --set=number="$QUERY_STRING" 2>&1 && echo ok
---
apiVersion: v1
kind: Service
metadata: {name: notes-api}
spec:
  type: NodePort
  selector: {app: notes-api}
  ports: [{port: 8080, nodePort: {{ .Values.api.nodePort }}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: notes-api}
spec:
  selector:
    matchLabels: {app: notes-api}
  template:
    metadata:
      labels: {app: notes-api}
    spec:
      terminationGracePeriodSeconds: 1
      initContainers:
        - name: server
          image: lab.local/busybox:1
          args: [cp, /bin/busybox, /server/]
          volumeMounts: [{name: server, mountPath: /server}]
      containers:
        - name: main
          image: lab.local/postgresql:1
          command: [/server/busybox, httpd, -f, -p, "8080", -h, /www]
          env:
            {{- include "notes.connection" . | nindent 12 }}
            - {name: PGCONNECT_TIMEOUT, value: "3"}
            - {name: STATEMENT, value: {{ quote .Values.api.statement }}}
          readinessProbe:
            tcpSocket: {port: 8080}
            periodSeconds: 2
            timeoutSeconds: 10
          volumeMounts:
            - {name: server, mountPath: /server}
            - {name: scripts, mountPath: /www/cgi-bin}
      volumes:
        - {name: server, emptyDir: {}}
        - {name: scripts, configMap: {name: notes-api, defaultMode: 0755}}
{{- end }}
