{{- $labels := dict "app" .Release.Name "tier" .Values.tier | toJson }}
apiVersion: v1
kind: Service
metadata: {name: {{ .Release.Name }}}
spec:
  selector: {{ $labels }}
  ports: [{port: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ .Release.Name }}}
spec:
  strategy: {type: Recreate}
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: {{ .Values.image }}
          command: [/bin/sh, -ec]
          args:
            - |
              echo {{ .Values.message }} $(busybox cat /code 2>/dev/null) >/tmp/index.html
              busybox httpd -p {{ .Values.port }} -h /tmp
              busybox sleep {{ .Values.crashAfter | default 100000 }}
              exit 1
          readinessProbe:
            tcpSocket: {port: 8080}
            periodSeconds: 2
            timeoutSeconds: 5
          {{- if .Values.restricted }}
          securityContext:
            runAsNonRoot: true
            runAsUser: 1000
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          {{- end }}
