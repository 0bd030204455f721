{{- $name := .Release.Name }}
{{- if not .Values.existingSecret }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata: {name: {{ $name }}}
data:
  key: {{ if $existing }}{{ $existing.data.key }}{{ else }}{{ randAlphaNum 20 | b64enc }}{{ end }}
---
{{- end }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: {{ $name }}}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}}
spec:
  selector: {app: {{ $name }}}
  ports: [{port: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ $name }}}
spec:
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata:
      labels: {app: {{ $name }}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: lab.local/busybox:1
          command: [/bin/sh, -ec]
          args:
            - |
              [ -e /data/first-pod ] || busybox hostname >/data/first-pod
              echo "$KEY $(busybox cat /data/first-pod)" >/tmp/index.html
              exec busybox httpd -f -p 8080 -h /tmp
          env:
            - {name: KEY, valueFrom: {secretKeyRef: {name: {{ .Values.existingSecret | default $name }}, key: key}}}
          readinessProbe:
            tcpSocket: {port: 8080}
            periodSeconds: 2
            timeoutSeconds: 5
          volumeMounts: [{name: data, mountPath: /data}]
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: {{ $name }}}}
