# Alert rules for Prometheus. The description of each alert says what to do.
# First run `curl NODE:9464/readyz`, and read the end of the node's log. Never delete a data directory to end an alert.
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
          description: >-
            Check the name of the job, and its targets or its service discovery.

      - alert: PaxosNodeDown
        expr: up{job=~"paxos.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus gets no metrics from {{ $labels.instance }}."
          description: >-
            Stop no other node now. If /readyz says that the node is starting, wait. If the process has ended, its last
            message says why. If the machine is lost, replace it; see `paxos help members`.

      - alert: PaxosClusterDown
        expr: max by (job) (up{job=~"paxos.*"}) unless max by (job) (paxos_ready) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.job }} is ready."
          description: >-
            Start the nodes that are down, with their data directories. If they run, /readyz names the cause. Use `paxos
            recover` only if a majority is lost for good.

      - alert: PaxosNodeStuck
        expr: paxos_healthy == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.node_id }} is stuck. Its page /healthz says where."
          description: >-
            If it is the native thread, the disk hangs, so look at dmesg. Otherwise `py-spy dump --pid PID` shows the
            call that blocks. If that call restores a checkpoint, wait. Otherwise restart the node.

      - alert: PaxosNodeNotReady
        expr: paxos_ready == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node_id }} is not ready. Its page /readyz says why."
          description: >-
            A new node may need this long to fetch a large checkpoint. If it does not become a voter, see `paxos help
            members`.

      - alert: PaxosNoLeader
        expr: paxos_groups{state="no_leader"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.node_id }} knows no leader in {{ $value }} of its groups."
          description: >-
            `paxos status` names the groups. If only one node reports this, check its connections. Otherwise start the
            missing nodes, or look for the alarm majority-lost. A node does not lead while it is stuck, its disk is
            full, it differs from the others, or its priority is 0.

      - alert: PaxosFrequentElections
        expr: changes(paxos_leadership{group=""}[15m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node_id }} has seen {{ $value }} changes of the leader in 15 minutes."
          description: >-
            This is normal during a rolling restart. Otherwise look for slow log writes, lost packets and CPU limits. If
            you cannot remove the pauses, raise election_timeout above their length. The debug log gives the reason for
            each election.

      # The alarm `insecure` is left out, as in `paxos status`: only an option causes it, so you have accepted the risk.
      - alert: PaxosAlarm
        expr: paxos_alarm_active{kind!="insecure"} == 1
        labels:
          severity: >-
            {{ if match "^(apply-failed|disk-full|diverged|majority-lost|restart-needed|wrong-code)$" $labels.kind -}}
            critical{{ else }}warning{{ end }}
        annotations:
          summary: "Node {{ $labels.node_id }} has the alarm {{ $labels.kind }}. `paxos status` says what to do."
          description: >-
            `paxos help monitor` explains each kind, and `paxos help repair` has the steps. If you are deploying new
            code, stop the deployment. If a disk is full, check the other nodes, which hold the same data.

      - alert: PaxosNotHealthy
        expr: min by (job) (paxos_cluster_healthy) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The cluster {{ $labels.job }} is not healthy. `paxos status` says why."
          description: >-
            Ask the node that has paxos_cluster_healthy == 0. If paxos_refused_frames_total rises, one node refuses
            another, and logs why. If a node is behind and paxos_max_lag_instances falls, wait. If its
            paxos_chosen_instances is far above paxos_applied_instances, its state machine is too slow. Otherwise check
            its disk, its network and checkpoint_rate.

      # Builds differ during each deployment, so this rule waits for an hour.
      - alert: PaxosBuildsDiffer
        expr: count by (job, kinds_hash) (count by (job, kinds_hash, build) (paxos_build_info)) > 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The nodes of {{ $labels.job }} run {{ $value }} different builds. `paxos status` says which."
          description: >-
            The result of a command may depend on which node leads. Finish the deployment, or take it back. If a node
            has the new files already, restart it.

      - alert: PaxosLowDiskSpace
        expr: paxos_disk_free_bytes < 256 * 1024 * 1024 or predict_linear(paxos_disk_free_bytes[6h], 4 * 3600) < 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of node {{ $labels.node_id }} will soon be full."
          description: >-
            Enlarge the volume, or free some space outside the data directory. `paxos help deploy` says how much a node
            needs.

      - alert: PaxosProposalsFail
        expr: >-
          sum without (outcome) (rate(paxos_proposals_total{outcome!="applied"}[5m]))
          / sum without (outcome) (rate(paxos_proposals_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node_id }} ends {{ $value | humanizePercentage }} of its proposals with an error."
          description: >-
            Look at paxos_proposals_total by outcome. If it is overloaded, write less, or find the slow part. If it is
            unavailable, ask /readyz. If it is unknown, look for elections and short timeouts. For disk_full and failed,
            see `paxos help repair`. For refused, read the errors that your program gets.

      - alert: PaxosSlowDisk
        expr: histogram_quantile(0.99, rate(paxos_log_write_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node_id }} needs {{ $value | humanizeDuration }} for its slowest log writes."
          description: >-
            Look for other users of the disk, and for a cloud volume that has reached its limit. If the slow writes come
            during checkpoints, set checkpoint_rate.
