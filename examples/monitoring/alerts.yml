# Alert rules for Prometheus. docs/how-to/metrics.md says what to do at each alert.
# The rules expect one job for each cluster, with a name that begins with "paxos".
groups:
  - name: paxos
    rules:
      # With several clusters, repeat this rule for each job: absent(up{job="paxos-shop"}).
      - alert: PaxosNoNodes
        expr: absent(up{job=~"paxos.*"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus finds no node to scrape, so no other alert can fire."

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

      - alert: PaxosFrequentElections
        expr: changes(paxos_leadership{group=""}[15m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node_id }} has seen {{ $value }} changes of the leader in 15 minutes."

      # The alarm `insecure` is left out, as in `paxos status`: only an option causes it, so you have accepted the risk.
      - alert: PaxosAlarm
        expr: paxos_alarm_active{kind!="insecure"} == 1
        labels:
          severity: >-
            {{ if match "^(apply-failed|disk-full|diverged|majority-lost|restart-needed|wrong-code)$" $labels.kind -}}
            critical{{ else }}warning{{ end }}
        annotations:
          summary: "Node {{ $labels.node_id }} has the alarm {{ $labels.kind }}. `paxos status` says what to do."

      - alert: PaxosNotHealthy
        expr: min by (job) (paxos_cluster_healthy) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The cluster {{ $labels.job }} is not healthy. `paxos status` says why."

      # Builds differ during each deployment, so this rule waits for an hour.
      - alert: PaxosBuildsDiffer
        expr: count by (job, kinds_hash) (count by (job, kinds_hash, build) (paxos_build_info)) > 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The nodes of {{ $labels.job }} run {{ $value }} different builds. `paxos status` says which."

      - alert: PaxosLowDiskSpace
        expr: paxos_disk_free_bytes < 256 * 1024 * 1024 or predict_linear(paxos_disk_free_bytes[6h], 4 * 3600) < 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of node {{ $labels.node_id }} will soon be full."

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
