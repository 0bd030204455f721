apiVersion: apps/v1
kind: Deployment
metadata: {name: shop}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: shop}
  template:
    metadata:
      labels: {app: shop}
    spec:
      nodeSelector: {kubernetes.io/hostname: control-1}
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: lab.local/busybox:1
          command: [/bin/sh, -c]
          args: ["echo {{ .Values.message }} >/tmp/index.html && exec busybox httpd -f -p {{ .Values.port }} -h /tmp"]
          readinessProbe:
            tcpSocket: {port: 8080}
            periodSeconds: 2
            timeoutSeconds: 5
---
apiVersion: v1
kind: Service
metadata: {name: shop}
spec:
  type: NodePort
  selector: {app: shop}
  ports: [{port: 8080, nodePort: 30080}]
---
apiVersion: batch/v1
kind: Job
metadata:
  name: migrate
  annotations: {helm.sh/hook: post-upgrade}
spec:
  backoffLimit: 0
  template:
    spec:
      nodeSelector: {kubernetes.io/hostname: control-1}
      restartPolicy: Never
      containers:
        - name: main
          image: lab.local/busybox:1
          command: [/bin/sh, -c, "exit {{ .Values.hookExitCode }}"]
