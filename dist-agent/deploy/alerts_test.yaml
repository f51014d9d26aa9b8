# Tests for alerts.yaml. To run them: promtool test rules alerts_test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m

tests:
  - name: a node restart and a low error rate fire no alert
    interval: 1m
    input_series:
      - series: 'up{job="dist-agent", instance="n1:8101"}'
        values: 1x9 0 1x20
      - series: 'dist_agent_http_requests_total{job="dist-agent", instance="n1:8101", path="/v1/kv/{keyspace}/{key}", status="200"}'
        values: 0+1000x30
      - series: 'dist_agent_http_requests_total{job="dist-agent", instance="n1:8101", path="/v1/kv/{keyspace}/{key}", status="503"}'
        values: 0+5x30
      # A starting node answers /readyz with 503 for a while. These answers must not count as failed requests.
      - series: 'dist_agent_http_requests_total{job="dist-agent", instance="n1:8101", path="/readyz", status="503"}'
        values: 0+1000x30
      - series: 'dist_agent_command_seconds_bucket{job="dist-agent", instance="n1:8101", module="room", kind="command", le="0.01"}'
        values: 0+1000x30
      - series: 'dist_agent_command_seconds_bucket{job="dist-agent", instance="n1:8101", module="room", kind="command", le="+Inf"}'
        values: 0+1000x30
      # Slow queries must not fire the alert for slow commands. Unlike commands, queries do not wait for a disk.
      - series: 'dist_agent_command_seconds_bucket{job="dist-agent", instance="n1:8101", module="room", kind="query", le="5"}'
        values: 0x30
      - series: 'dist_agent_command_seconds_bucket{job="dist-agent", instance="n1:8101", module="room", kind="query", le="+Inf"}'
        values: 0+1000x30
      # n2 is cut off from the other nodes, so it wrongly reports that groups have no leader.
      - series: 'raft_fleet_groups{job="dist-agent", instance="n1:8101", state="leaderless"}'
        values: 0x30
      - series: 'raft_fleet_groups{job="dist-agent", instance="n2:8101", state="leaderless"}'
        values: 9x30
      - series: 'raft_fleet_nodes{job="dist-agent", instance="n1:8101", state="unreachable"}'
        values: 0x9 1x2 0x20
      - series: 'dist_agent_disk_free_bytes{job="dist-agent", instance="n1:8101"}'
        values: 200x30
      - series: 'dist_agent_disk_size_bytes{job="dist-agent", instance="n1:8101"}'
        values: 1000x30
      - series: 'process_resident_memory_bytes{job="dist-agent", instance="n1:8101"}'
        values: 790x9 850x2 790x20
      - series: 'dist_agent_memory_limit_bytes{job="dist-agent", instance="n1:8101"}'
        values: 1000x30
      - series: 'dist_agent_disk_reserve_bytes{job="dist-agent", instance="n1:8101"}'
        values: 150x30
      - series: 'dist_agent_stalled_tables{job="dist-agent", instance="n1:8101"}'
        values: 0x9 1x2 0x20
      - series: 'dist_agent_damaged_tables{job="dist-agent", instance="n1:8101"}'
        values: 0x30
      # The certificate expires in 23 days.
      - series: 'dist_agent_certificate_end_timestamp_seconds{job="dist-agent", instance="n1:8101", file="n1.pem"}'
        values: 2000000x30
      - series: 'dist_agent_stuck_effects{job="dist-agent", instance="n1:8101"}'
        values: 0x9 3x2 0x20
      - series: 'rafted_value_log_sync_seconds_bucket{job="dist-agent", instance="n1:8101", le="0.01"}'
        values: 0+1000x30
      - series: 'rafted_value_log_sync_seconds_bucket{job="dist-agent", instance="n1:8101", le="+Inf"}'
        values: 0+1000x30
      - series: 'rafted_value_log_failures_total{job="dist-agent", instance="n1:8101"}'
        values: 0x30
      - series: 'batched_comm_reconnects_total{job="dist-agent", instance="n1:8101", peer="n2"}'
        values: 0x9 1x20
      # These three panics happened before the test's time range.
      - series: 'rafted_value_failed_commands_total{job="dist-agent", instance="n1:8101", type="kv.shard.agent"}'
        values: 3x30
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 11m
      - expr: ALERTS
        eval_time: 30m

  - name: each kind of failure fires its alert
    interval: 1m
    input_series:
      - series: 'up{job="dist-agent", instance="n1:8101"}'
        values: 1x30
      - series: 'up{job="dist-agent", instance="n2:8101"}'
        values: 0x30
      - series: 'dist_agent_http_requests_total{job="dist-agent", instance="n1:8101", path="/v1/kv/{keyspace}/{key}", status="200"}'
        values: 0+1000x30
      - series: 'dist_agent_http_requests_total{job="dist-agent", instance="n1:8101", path="/v1/kv/{keyspace}/{key}", status="504"}'
        values: 0+20x30
      - series: 'dist_agent_command_seconds_bucket{job="dist-agent", instance="n1:8101", module="room", kind="command", le="1"}'
        values: 0+900x30
      - series: 'dist_agent_command_seconds_bucket{job="dist-agent", instance="n1:8101", module="room", kind="command", le="5"}'
        values: 0+1000x30
      - series: 'dist_agent_command_seconds_bucket{job="dist-agent", instance="n1:8101", module="room", kind="command", le="+Inf"}'
        values: 0+1000x30
      - series: 'rafted_value_log_sync_seconds_bucket{job="dist-agent", instance="n1:8101", le="0.25"}'
        values: 0+900x30
      - series: 'rafted_value_log_sync_seconds_bucket{job="dist-agent", instance="n1:8101", le="0.5"}'
        values: 0+1000x30
      - series: 'rafted_value_log_sync_seconds_bucket{job="dist-agent", instance="n1:8101", le="+Inf"}'
        values: 0+1000x30
      - series: 'raft_fleet_groups{job="dist-agent", instance="n1:8101", state="leaderless"}'
        values: 4x30
      - series: 'raft_fleet_nodes{job="dist-agent", instance="n1:8101", state="unreachable"}'
        values: 0x30
      - series: 'raft_fleet_nodes{job="dist-agent", instance="n1:8101", state="dead"}'
        values: 1x30
      - series: 'dist_agent_disk_free_bytes{job="dist-agent", instance="n1:8101"}'
        values: 140x30
      - series: 'dist_agent_disk_size_bytes{job="dist-agent", instance="n1:8101"}'
        values: 1000x30
      - series: 'process_resident_memory_bytes{job="dist-agent", instance="n1:8101"}'
        values: 810x30
      - series: 'dist_agent_memory_limit_bytes{job="dist-agent", instance="n1:8101"}'
        values: 1000x30
      - series: 'dist_agent_disk_reserve_bytes{job="dist-agent", instance="n1:8101"}'
        values: 150x30
      - series: 'dist_agent_stalled_tables{job="dist-agent", instance="n1:8101"}'
        values: 1x30
      - series: 'dist_agent_damaged_tables{job="dist-agent", instance="n1:8101"}'
        values: 0x24 1 0x5
      # The certificate expires in 11 days.
      - series: 'dist_agent_certificate_end_timestamp_seconds{job="dist-agent", instance="n1:8101", file="n1.pem"}'
        values: 1000000x30
      - series: 'dist_agent_stuck_effects{job="dist-agent", instance="n1:8101"}'
        values: 3x30
      # Prometheus scrapes the failure only once, and then the node exits.
      - series: 'rafted_value_log_failures_total{job="dist-agent", instance="n2:8101"}'
        values: 0x24 1 stale
      - series: 'rafted_value_quic_stale_requests_total{job="dist-agent", instance="n1:8101", from="client"}'
        values: 0+10x30
      - series: 'batched_comm_reconnects_total{job="dist-agent", instance="n1:8101", peer="n2"}'
        values: 0+1x30
      - series: 'rafted_value_unreadable_entries_total{job="dist-agent", instance="n1:8101", type="cluster"}'
        values: _x24 1x5
      - series: 'rafted_value_failed_commands_total{job="dist-agent", instance="n1:8101", type="kv.shard.agent"}'
        values: _x24 1x5
    promql_expr_test:
      - expr: sum by (alertname, instance, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - { value: 1, labels: '{alertname="DistAgentNodeDown", instance="n2:8101", severity="warning"}' }
          - { value: 1, labels: '{alertname="DistAgentRequestsFail", severity="critical"}' }
          - { value: 1, labels: '{alertname="DistAgentCommandsSlow", severity="warning"}' }
          - { value: 1, labels: '{alertname="DistAgentGroupsLeaderless", severity="critical"}' }
          - { value: 1, labels: '{alertname="DistAgentNodeUnreachable", severity="warning"}' }
          - { value: 1, labels: '{alertname="DistAgentDiskLow", instance="n1:8101", severity="warning"}' }
          - { value: 1, labels: '{alertname="DistAgentDiskNearlyFull", instance="n1:8101", severity="critical"}' }
          - { value: 1, labels: '{alertname="DistAgentTableStalled", instance="n1:8101", severity="warning"}' }
          - { value: 1, labels: '{alertname="DistAgentTableDamaged", instance="n1:8101", severity="warning"}' }
          - { value: 1, labels: '{alertname="DistAgentMemoryLow", instance="n1:8101", severity="warning"}' }
          - { value: 1, labels: '{alertname="DistAgentCertificateEnds", instance="n1:8101", severity="warning"}' }
          - { value: 1, labels: '{alertname="DistAgentEffectsStuck", instance="n1:8101", severity="warning"}' }
          - { value: 1, labels: '{alertname="DistAgentDiskFailed", instance="n2:8101", severity="critical"}' }
          - { value: 1, labels: '{alertname="DistAgentDiskSlow", instance="n1:8101", severity="warning"}' }
          - { value: 1, labels: '{alertname="DistAgentNodeOverloaded", instance="n1:8101", severity="warning"}' }
          - { value: 1, labels: '{alertname="DistAgentConnectionsDrop", instance="n1:8101", severity="warning"}' }
          - { value: 1, labels: '{alertname="DistAgentProgramTooOld", instance="n1:8101", severity="critical"}' }
          - { value: 1, labels: '{alertname="DistAgentCommandPanics", severity="warning"}' }

  - name: disk faults fire alerts although the faulty nodes report nothing
    interval: 1m
    input_series:
      - series: 'raft_fleet_disk_faults{job="dist-agent", instance="n1:8101", node="n2", state="failed"}'
        values: 1x9
      - series: 'raft_fleet_disk_faults{job="dist-agent", instance="n1:8101", node="n3", state="hung"}'
        values: 1x9
      - series: 'process_start_time_seconds{job="dist-agent", instance="n2:8101"}'
        values: 0+60x9
    promql_expr_test:
      - expr: sum by (alertname, instance, node) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { value: 1, labels: '{alertname="DistAgentDiskFailed", node="n2"}' }
          - { value: 1, labels: '{alertname="DistAgentDiskHung", node="n3"}' }
          - { value: 1, labels: '{alertname="DistAgentNodeRestarts", instance="n2:8101"}' }

  - name: dead letters and refused effects fire alerts
    interval: 1m
    input_series:
      - series: 'dist_agent_kept_dead_letters{job="dist-agent", instance="n1:8101"}'
        values: 0 0 1x5
      - series: 'dist_agent_routine_refusals_total{job="dist-agent", instance="n1:8101"}'
        values: 0 0 1x5
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { value: 1, labels: '{alertname="DistAgentDeadLetters"}' }
          - { value: 1, labels: '{alertname="DistAgentEffectsRefused"}' }

  - name: each lasting problem fires one alert with its severity, and so does a node that outgrows its plan
    interval: 1m
    input_series:
      - series: 'dist_agent_problems{job="dist-agent", instance="n1:8101", code="data_full", severity="critical"}'
        values: 1x9
      - series: 'dist_agent_problems{job="dist-agent", instance="n2:8101", code="data_full", severity="critical"}'
        values: 1x9
      - series: 'dist_agent_problems{job="dist-agent", instance="n2:8101", code="requests_refused", severity="warning"}'
        values: 1x9
      - series: 'dist_agent_problems{job="dist-agent", instance="n2:8101", code="node_unreachable", severity="warning"}'
        values: _x7 1x2
      - series: 'process_resident_memory_bytes{job="dist-agent", instance="n1:8101"}'
        values: 1000x9
      - series: 'dist_agent_max_memory_bytes{job="dist-agent", instance="n1:8101"}'
        values: 768x9
      - series: 'dist_agent_memory_limit_bytes{job="dist-agent", instance="n1:8101"}'
        values: 64000x9
      - series: 'process_resident_memory_bytes{job="dist-agent", instance="n2:8101"}'
        values: 800x9
      - series: 'dist_agent_max_memory_bytes{job="dist-agent", instance="n2:8101"}'
        values: 768x9
    promql_expr_test:
      - expr: sum by (alertname, code, instance, severity) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - { value: 1, labels: '{alertname="DistAgentProblem", code="data_full", severity="critical"}' }
          - { value: 1, labels: '{alertname="DistAgentProblem", code="requests_refused", severity="warning"}' }
          - { value: 1, labels: '{alertname="DistAgentMemoryAbovePlan", instance="n1:8101", severity="warning"}' }

  - name: the memory of a node includes its runners
    interval: 1m
    input_series:
      - series: 'process_resident_memory_bytes{job="dist-agent", instance="n1:8101"}'
        values: 500x9
      - series: 'dist_agent_app_memory_bytes{job="dist-agent", instance="n1:8101"}'
        values: 310x9
      - series: 'dist_agent_memory_limit_bytes{job="dist-agent", instance="n1:8101"}'
        values: 1000x9
    promql_expr_test:
      - expr: sum by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - { value: 1, labels: '{alertname="DistAgentMemoryLow", instance="n1:8101"}' }
