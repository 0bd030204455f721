# The application of gallery.py. applications/third_party.py builds its image.
apiVersion: v1
kind: Namespace
metadata: {name: gallery}
---
apiVersion: v1
kind: Service
metadata: {name: rows, namespace: gallery}
spec:
  selector: {app: rows}
  ports: [{port: 5432}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: rows, namespace: gallery}
spec:
  selector:
    matchLabels: {app: rows}
  template:
    metadata:
      labels: {app: rows}
    spec:
      nodeSelector: {kubernetes.io/hostname: control-2}
      containers:
        - name: server
          image: lab.local/postgresql:15
          command: [bash, -ec]
          args:
            - |
              if [ ! -e /data/postgresql ]; then
                initdb --no-sync --wal-segsize=1 /data/new
                echo 'host all all all trust' >>/data/new/pg_hba.conf
                echo 'CREATE TABLE pictures (file int PRIMARY KEY)' | postgres --single -D /data/new postgres
                mv /data/new /data/postgresql
              fi
              rm -f /data/postgresql/postmaster.pid
              exec postgres -D /data/postgresql -h '*' -k /tmp
          lifecycle:
            preStop:
              exec: {command: [pg_ctl, stop, --no-wait, -D, /data/postgresql]}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: files, namespace: gallery}
spec:
  selector:
    matchLabels: {app: files}
  template:
    metadata:
      labels: {app: files}
      annotations: {version: $version}
    spec:
      nodeSelector: {kubernetes.io/hostname: control-3}
      terminationGracePeriodSeconds: 1
      containers:
        - name: uploader
          image: lab.local/postgresql:15
          command: [bash, -c]
          args:
            # psql's \g writes a result to a file. After an error, the loop begins again with the last file.
            - |
              while sleep 1; do
                for ((file = $(ls /data | sort -n | tail -n 1) + 0; ; file++)); do
                  echo "SELECT pg_sleep(0.2) \\g /data/$file"
                  echo "INSERT INTO pictures VALUES ($file) ON CONFLICT DO NOTHING;"
                done | psql --quiet --set=ON_ERROR_STOP=1 'host=rows user=postgres connect_timeout=2 tcp_user_timeout=9000'
              done
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
