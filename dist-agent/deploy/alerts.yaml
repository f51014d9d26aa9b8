# Alerting rules for Prometheus. They expect the scrape job `dist-agent`, as shown in docs/reference/metrics.md. The latency
# thresholds assume data centre disks.
groups:
  - name: dist-agent
    rules:
      # This rule covers every problem of `/v1/health`, and takes the label `severity` from the problem. Some of the
      # other rules report the same faults sooner, or with more detail. To ignore a problem, add `{code!="CODE"}`.
      - alert: DistAgentProblem
        expr: max by (job, code, severity) (dist_agent_problems) > 0
        for: 5m
        annotations:
          summary: "The cluster has the problem {{ $labels.code }}"
          description: "`dist-agent ctl status` describes the problem and its remedy."

      - alert: DistAgentNodeDown
        expr: up{job="dist-agent"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: >-
            Run `dist-agent ctl status` to see whether the cluster works without this node. After ten minutes, the
            other nodes replace its replicas.

      - alert: DistAgentRequestsFail
        expr: |
          sum by (job) (rate(dist_agent_http_requests_total{path=~"/v1/.*", status=~"503|504"}[5m]))
            / sum by (job) (rate(dist_agent_http_requests_total{path=~"/v1/.*"}[5m])) > 0.01
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests fail with status 503 or 504"
          description: "Some Raft groups have no leader, or nodes cannot reach each other. Run `dist-agent ctl status`."

      - alert: DistAgentCommandsSlow
        expr: |
          histogram_quantile(0.99,
            sum by (job, module, le) (rate(dist_agent_command_seconds_bucket{kind="command"}[5m]))) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p99 latency of commands to {{ $labels.module }} agents is {{ $value | humanizeDuration }}"
          description: "Check the latency of each node's disk, and the round-trip times between the nodes."

      # The next two rules take the minimum over all nodes, because a node that is cut off from the network reports
      # all other nodes as unreachable.
      - alert: DistAgentGroupsLeaderless
        expr: min by (job) (raft_fleet_groups{state="leaderless"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} Raft groups have no leader, and answer no requests"
          description: >-
            In each of these groups, a majority of the nodes is unreachable. `dist-agent ctl status` lists the groups,
            and suggests a remedy.

      - alert: DistAgentNodeUnreachable
        expr: min by (job) (sum by (job, instance) (raft_fleet_nodes{state=~"unreachable|dead"})) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} nodes are unreachable from the rest of the cluster"
          description: "`dist-agent ctl status` lists these nodes. Restart them, or remove them if they are lost."

      - alert: DistAgentDiskLow
        expr: dist_agent_disk_free_bytes / dist_agent_disk_size_bytes < 0.15
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Only {{ $value | humanizePercentage }} of the data disk on {{ $labels.instance }} is free"
          description: >-
            Free some space, or give the node a larger disk. A Raft group refuses commands if the disks of a majority
            of its nodes are full.

      - alert: DistAgentDiskNearlyFull
        expr: dist_agent_disk_free_bytes < 1.25 * dist_agent_disk_reserve_bytes
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full: the cluster refuses new data, or soon will"
          description: Free some space, enlarge the disk, or delete data. Reads and deletions still work.

      - alert: DistAgentTableStalled
        expr: dist_agent_stalled_tables > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot write or compact {{ $value }} tables"
          description: "`dist-agent ctl status` has the reason. Free some disk space, or allow more open files."

      - alert: DistAgentTableDamaged
        expr: max_over_time(dist_agent_damaged_tables[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has found a damaged table"
          description: "Check the disk. `dist-agent ctl status` shows whether the replica is still being rebuilt."

      # The runners of `--app` share the node's limit. A node without an app has no series for them.
      - alert: DistAgentMemoryLow
        expr: >-
          ((process_resident_memory_bytes + dist_agent_app_memory_bytes) or process_resident_memory_bytes)
          / dist_agent_memory_limit_bytes > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of the memory that it may use"
          description: >-
            The system kills a node that runs out of memory. Give the node more memory, lower `--max-memory`, add nodes,
            or delete data. To refuse writes in time, set `--max-data`.

      # In a container without a memory limit, the previous rule compares the node with its whole host. `--max-memory`
      # is no hard limit, so this rule allows 20 % more.
      - alert: DistAgentMemoryAbovePlan
        expr: process_resident_memory_bytes / dist_agent_max_memory_bytes > 1.2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its `--max-memory`"
          description: >-
            If its host runs short of memory, the node may be evicted or killed. Give the node more memory and raise
            `--max-memory`, or add nodes.

      - alert: DistAgentCertificateEnds
        expr: dist_agent_certificate_end_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: >-
            The certificate {{ $labels.file }} on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}
          description: "Replace the file with a new certificate. The node loads it without a restart."

      - alert: DistAgentEffectsStuck
        expr: max by (job, instance) (dist_agent_stuck_effects) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} agents on {{ $labels.instance }} have effects that cannot be delivered"
          description: "`dist-agent ctl status` shows one of these agents, and why its effect is stuck."

      # A node exits within moments of a disk failure, so Prometheus rarely scrapes its counter. The other nodes report
      # the failure for ten minutes.
      - alert: DistAgentDiskFailed
        expr: |
          max by (job, node) (raft_fleet_disk_faults{state="failed"}) > 0
            or on (job) max_over_time(rafted_value_log_failures_total[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ or $labels.node $labels.instance }} could not write its Raft log, and has stopped"
          description: "Replace the disk, and start the node with an empty data directory."

      - alert: DistAgentDiskHung
        expr: max by (job, node) (raft_fleet_disk_faults{state="hung"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.node }} hangs"
          description: "The node stores nothing. Repair or replace its disk before you stop another node."

      # A supervisor may restart a failing node so quickly that the node never counts as down.
      - alert: DistAgentNodeRestarts
        expr: changes(process_start_time_seconds{job="dist-agent"}[15m]) > 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in 15 minutes"
          description: "The node's log has the reason, such as a failed disk."

      - alert: DistAgentDiskSlow
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (rate(rafted_value_log_sync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p99 latency of log syncs on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: "The disk is slow. This delays all commands to the Raft groups that this node leads."

      - alert: DistAgentNodeOverloaded
        expr: sum by (job, instance) (increase(rafted_value_quic_stale_requests_total[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} receives more requests than it can handle"
          description: "Requests expire while they wait in the node's queue. Add a node, or use a faster machine."

      - alert: DistAgentConnectionsDrop
        expr: sum by (job, instance) (increase(batched_comm_reconnects_total[15m])) > 10
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} had to reconnect {{ $value | humanize }} times in 15 minutes"
          description: "The network drops connections, or a node keeps restarting."

      - alert: DistAgentProgramTooOld
        expr: sum by (job, instance) (rafted_value_unreadable_entries_total) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} runs an older program than the other nodes"
          description: "The node refuses log entries that it cannot read. Upgrade it to the other nodes' version."

      # This rule avoids `increase`, which would miss the first panic, because the time series starts at 1.
      - alert: DistAgentCommandPanics
        expr: |
          max by (job, type) (
            rafted_value_failed_commands_total
              - (rafted_value_failed_commands_total offset 10m or rafted_value_failed_commands_total * 0)
          ) > 0
        labels: { severity: warning }
        annotations:
          summary: "A command panicked in a Raft group of the type {{ $labels.type }}"
          description: >-
            The agent's state is unchanged, and the client got the error 500 `agent_failed`. The panic message is in
            the nodes' logs.

      - alert: DistAgentDeadLetters
        expr: sum by (job) (max_over_time(dist_agent_kept_dead_letters[2m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "Effects of agents have failed permanently"
          description: "`ctl status` names an agent and the reason. Send or drop the letters with `ctl dead-letters`."

      # Remove this rule if your agents are refused routinely, and if these effects may be lost.
      - alert: DistAgentEffectsRefused
        expr: sum by (job) (increase(dist_agent_routine_refusals_total[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "Agents have refused the effects of other agents"
          description: "The effects are dead letters, and the oldest ones make room. See `ctl dead-letters`."
