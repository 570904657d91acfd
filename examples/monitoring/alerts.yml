# Alert rules for Prometheus. docs/how-to/metrics.md says what to do at each alert.
# The rules expect one job for each cluster, with a name that begins with "paxos".
groups:
  - name: paxos
    rules:
      - alert: PaxosNodeDown
        expr: up{job=~"paxos.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus gets no metrics from {{ $labels.instance }}."

      - alert: PaxosClusterDown
        expr: max by (job) (up{job=~"paxos.*"}) unless max by (job) (paxos_ready) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.job }} is ready."

      - alert: PaxosNodeStuck
        expr: paxos_healthy == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.node_id }} is stuck. Its page /healthz says where."

      - alert: PaxosNodeNotReady
        expr: paxos_ready == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node_id }} is not ready. Its page /readyz says why."

      - alert: PaxosNoLeader
        expr: paxos_groups{state="no_leader"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.node_id }} knows no leader in {{ $value }} of its groups."

      - alert: PaxosPeerDisconnected
        expr: paxos_peer_connected == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node_id }} has no connection to node {{ $labels.peer }}."

      - alert: PaxosFrequentElections
        expr: changes(paxos_leadership{group=""}[15m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node_id }} has seen {{ $value }} changes of the leader in 15 minutes."

      - alert: PaxosApplyStopped
        expr: paxos_groups{state="failed"} > 0
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.node_id }} applies no values in {{ $value }} of its groups."

      # increase() misses alarms that come before the first scrape. The second line finds these.
      - alert: PaxosAlarm
        expr: >-
          increase(paxos_alarms_total[15m]) > 0
          or (paxos_alarms_total > 0 and ignoring (kind) time() - paxos_start_time_seconds < 900)
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node_id }} has raised the alarm {{ $labels.kind }}."

      - alert: PaxosLittleRoom
        expr: paxos_disk_free_bytes < 256 * 1024 * 1024 or predict_linear(paxos_disk_free_bytes[6h], 4 * 3600) < 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of node {{ $labels.node_id }} will soon be full."

      - alert: PaxosDiskFull
        expr: paxos_disk_full == 1
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.node_id }} has no room for its log."

      - alert: PaxosCheckpointsFail
        expr: paxos_groups{state="checkpoint_failed"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node_id }} cannot make checkpoints, so its log grows."

      - alert: PaxosMissingVoters
        expr: paxos_groups_missing_voters > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node_id }} knows {{ $value }} groups with fewer voters than they want."

      - alert: PaxosLagging
        expr: paxos_max_lag_instances > 1000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node_id }} is {{ $value }} instances behind."

      - alert: PaxosProposalsFail
        expr: >-
          sum without (outcome) (rate(paxos_proposals_total{outcome!="applied"}[5m]))
          / sum without (outcome) (rate(paxos_proposals_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node_id }} ends {{ $value | humanizePercentage }} of its proposals with an error."

      - alert: PaxosSlowDisk
        expr: histogram_quantile(0.99, rate(paxos_log_write_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node_id }} needs {{ $value | humanizeDuration }} for its slowest log writes."

      - alert: PaxosArchiveBehind
        expr: paxos_archive_lag_seconds > 300
        labels: {severity: warning}
        annotations:
          summary: "The archive lacks writes of the last {{ $value | humanizeDuration }} of node {{ $labels.node_id }}."

      # If your certificates live for less than six weeks, use a third of their lifetime.
      - alert: PaxosCertificateExpires
        expr: (paxos_certificate_expiry_time_seconds > 0) - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of node {{ $labels.node_id }} expires in {{ $value | humanizeDuration }}."
