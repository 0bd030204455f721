# Values for the Helm chart kube-prometheus-stack. They are the same for every cluster: see monitor.md.

# These daemons are not pods, so the chart's Services would find nothing. Their alerts and dashboards stay enabled.
kubeControllerManager: {service: {enabled: false}, serviceMonitor: {enabled: false}}
kubeEtcd: {service: {enabled: false}, serviceMonitor: {enabled: false}}
kubeProxy: {service: {enabled: false}, serviceMonitor: {enabled: false}}
kubeScheduler: {service: {enabled: false}, serviceMonitor: {enabled: false}}

# CoreDNS needs no token, and would get it without TLS.
coreDns: {serviceMonitor: {bearerTokenFile: ""}}

prometheus:
  prometheusSpec:
    configMaps: [nodebake-metrics]
    additionalScrapeConfigs:
      - job_name: nodebake
        metrics_path: /metrics
        scheme: https
        authorization: {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
        tls_config: {ca_file: /etc/prometheus/configmaps/nodebake-metrics/ca.crt}
        file_sd_configs:
          - files:
              - /etc/prometheus/configmaps/nodebake-metrics/role-*.json
      - job_name: kube-controller-manager
        metrics_path: /metrics/kube-controller-manager
        scheme: https
        authorization: {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
        tls_config: {ca_file: /etc/prometheus/configmaps/nodebake-metrics/ca.crt}
        file_sd_configs:
          - files:
              - /etc/prometheus/configmaps/nodebake-metrics/role-control-plane.json
      - job_name: kube-etcd
        metrics_path: /metrics/kube-etcd
        scheme: https
        authorization: {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
        tls_config: {ca_file: /etc/prometheus/configmaps/nodebake-metrics/ca.crt}
        file_sd_configs:
          - files:
              - /etc/prometheus/configmaps/nodebake-metrics/etcd-members.json
      - job_name: kube-proxy
        metrics_path: /metrics/kube-proxy
        scheme: https
        authorization: {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
        tls_config: {ca_file: /etc/prometheus/configmaps/nodebake-metrics/ca.crt}
        file_sd_configs:
          - files:
              - /etc/prometheus/configmaps/nodebake-metrics/role-control-plane.json
              - /etc/prometheus/configmaps/nodebake-metrics/role-worker.json
      - job_name: kube-scheduler
        metrics_path: /metrics/kube-scheduler
        scheme: https
        authorization: {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
        tls_config: {ca_file: /etc/prometheus/configmaps/nodebake-metrics/ca.crt}
        file_sd_configs:
          - files:
              - /etc/prometheus/configmaps/nodebake-metrics/role-control-plane.json

additionalPrometheusRulesMap:
  nodebake:
    groups:
      - name: nodebake
        rules:
          - record: nodebake:backup_age:seconds
            expr: time() - nodebake_last_backup_timestamp_seconds
          - record: nodebake:certificate_expiry:days
            expr: min without (path) (nodebake_certificate_expiry_timestamp_seconds - time()) / 86400
          - alert: NodebakeMetricsMissing
            expr: up{job="nodebake"} == 0 or time() - nodebake_collection_timestamp_seconds > 300
            for: 15m
            labels: {severity: warning}
            annotations:
              summary: "{{ $labels.instance }} is not reporting current metrics."
              runbook_url: file:///opt/nodebake/runbook/monitor.md#respond-to-a-machine-alert
          - alert: NodebakeMachineUnhealthy
            expr: nodebake_healthy == 0
            for: 15m
            labels: {severity: warning}
            annotations:
              summary: "{{ $labels.instance }} is not healthy."
              runbook_url: file:///opt/nodebake/runbook/monitor.md#respond-to-a-machine-alert
          - alert: NodebakeRolloutPaused
            # Only control planes count, which the job kube-scheduler lists. Other machines can keep an outdated state.
            expr: >-
              max without (instance) (
                nodebake_rollout_state{state=~"paused|rollback-paused"} and on (instance) up{job="kube-scheduler"}
              ) == 1
            for: 15m
            labels: {severity: warning}
            annotations:
              summary: "A rollout is paused and waiting for an administrator."
              runbook_url: file:///opt/nodebake/runbook/roll-back.md
          - alert: NodebakeBackupOverdue
            expr: abs(nodebake:backup_age:seconds) > nodebake_backup_max_age_seconds # a future date would hide failures
            labels: {severity: critical}
            annotations:
              summary: "{{ $labels.instance }} has written no etcd backup for more than two intervals."
              runbook_url: file:///opt/nodebake/runbook/back-up.md#back-up-etcd
          - alert: NodebakeBackupNotUploaded
            expr: abs(time() - nodebake_uploaded_backup_timestamp_seconds) > nodebake_backup_max_age_seconds
            for: 15m
            labels: {severity: critical}
            annotations:
              summary: "The backup target has no backup of {{ $labels.instance }} from the last two intervals."
              runbook_url: file:///opt/nodebake/runbook/back-up.md#if-uploads-fail
          - alert: NodebakeClaimCopyOverdue
            expr: >-
              abs(time() - max by (claim) (nodebake_claim_copy_timestamp_seconds))
              > max by (claim) (nodebake_claim_copy_max_age_seconds)
            for: 15m
            labels: {severity: critical}
            annotations:
              summary: "The claim {{ $labels.claim }} has no copy from the last two intervals."
              runbook_url: file:///opt/nodebake/runbook/back-up.md#if-copies-fail
          - alert: NodebakeClaimCopyFailed
            expr: max by (claim) (nodebake_claim_copy_failed) == 1
            for: 15m
            labels: {severity: warning}
            annotations:
              summary: "The last copy of the claim {{ $labels.claim }} has failed."
              runbook_url: file:///opt/nodebake/runbook/back-up.md#if-copies-fail
          - alert: NodebakeClaimsUnprotected
            expr: max(nodebake_unprotected_claims) > 0
            for: 15m
            labels: {severity: warning}
            annotations:
              summary: "No backup covers {{ $value }} of the claims."
              runbook_url: file:///opt/nodebake/runbook/back-up.md#what-is-copied
          - alert: NodebakeRepositoryFailed
            expr: max(nodebake_repository_failed) == 1
            for: 15m
            labels: {severity: critical}
            annotations:
              summary: "The repository for copies of claims is damaged or cannot be used."
              runbook_url: file:///opt/nodebake/runbook/back-up.md#if-copies-fail
          - alert: NodebakeBootMirrorDegraded
            expr: nodebake_boot_mirror_degraded == 1
            for: 5m
            labels: {severity: warning}
            annotations:
              summary: "Only one boot disk of {{ $labels.instance }} is up to date."
              runbook_url: file:///opt/nodebake/runbook/replace-a-disk.md#replace-a-mirrored-boot-disk
          - alert: NodebakeEtcdNearlyFull
            expr: nodebake_etcd_size_bytes / nodebake_etcd_quota_bytes >= 0.7
            for: 15m
            labels: {severity: warning}
            annotations:
              summary: "The etcd database on {{ $labels.instance }} has reached 70% of its quota."
              runbook_url: file:///opt/nodebake/runbook/recover-etcd.md#free-up-space-in-etcd
          - alert: NodebakeCertificateExpiring
            expr: nodebake:certificate_expiry:days{renewal="manual"} < 90
            labels: {severity: warning}
            annotations:
              summary: "A certificate on {{ $labels.instance }} expires within 90 days."
              runbook_url: file:///opt/nodebake/runbook/rotate-keys.md#renew-certificates
