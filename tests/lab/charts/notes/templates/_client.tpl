{{/* The settings with which libpq and golang-migrate reach the database */}}
{{- define "notes.connection" -}}
- {name: PGHOST, value: notes-database}
- {name: PGDATABASE, value: notes}
- {name: PGUSER, value: notes}
- {name: PGPASSWORD, valueFrom: {secretKeyRef: {name: notes, key: password}}}
{{- end }}
