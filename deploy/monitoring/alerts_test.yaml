# Tests of alerts.yaml: `promtool test rules alerts_test.yaml`.
#
# Each alert is silent just before its condition is met, and fires then. No other alert fires in its
# test. One sample a minute; `0x3` is 0 0 0 0, and `0+5x3` is 0 5 10 15.
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  # Ordinary hours fire no alert: a failover, a replica that is away for three minutes and starts
  # with new counters, a moment with many errors, and an hour without requests.
  - interval: 1m
    input_series:
      - {series: 'up{job="sage",instance="c"}', values: 1x180}
      - {series: 'up{job="sage",instance="r1"}', values: 1x99 0x2 1x80}
      - {series: 'process_start_time_seconds{job="sage",instance="r1"}', values: 100x99 stale _x2 200x80}
      - {series: 'sage_ready{job="sage",instance="r1"}', values: 1x99 stale _x2 0x1 1x80}
      - {series: 'sage_ring_group_has_leader{job="sage",instance="c",group="red"}', values: 1x99 0 1x80}
      - {series: 'sage_request_duration_seconds_count{job="sage",instance="c",operation="putValue",status="200"}', values: 0+100x120 12000x60}
      - {series: 'sage_request_errors_total{job="sage",instance="c",code="unavailable"}', values: 0x99 300x80}
      - {series: 'sage_request_duration_seconds_bucket{job="sage",instance="c",operation="putValue",le="0.4096"}', values: 0+100x120 12000x60}
      - {series: 'sage_request_duration_seconds_bucket{job="sage",instance="c",operation="putValue",le="+Inf"}', values: 0+100x120 12000x60}
      - {series: 'sage_raft_voters{job="sage",group="red",instance="r1"}', values: 3x99 stale _x2 3x80}
      - {series: 'sage_raft_voters{job="sage",group="red",instance="r2"}', values: 3x180}
      - {series: 'sage_raft_voters_in_sync{job="sage",group="red",instance="r1"}', values: 3x99 stale}
      - {series: 'sage_raft_voters_in_sync{job="sage",group="red",instance="r2"}', values: _x100 2x3 3x80}
      - {series: 'sage_raft_has_leader{job="sage",group="red",instance="r1"}', values: 1x99 stale _x2 0x1 1x80}
      - {series: 'sage_raft_leader_changes_total{job="sage",group="red",instance="r1"}', values: 7x99 stale _x2 1x80}
      - {series: 'sage_staleness_seconds{job="sage",group="red",instance="r1"}', values: 0x99 stale _x2 200x1 0x80}
      - {series: 'sage_state_differs{job="sage",group="red",instance="r1"}', values: 0x99 stale _x2 0x80}
      - {series: 'sage_corruption_found_total{job="sage",group="red",instance="r1",file="log"}', values: 1x99 stale _x2 0x80}
      - {series: 'sage_disk_free_bytes{job="sage",group="red",instance="r1"}', values: 90000000000x180}
      - {series: 'sage_disk_reserve_bytes{job="sage",group="red",instance="r1"}', values: 200000000x180}
      - {series: 'sage_memory_bytes{job="sage",group="red",instance="r1"}', values: 0+1000x180}
      - {series: 'sage_wal_sync_duration_seconds_bucket{job="sage",group="red",instance="r1",le="0.1024"}', values: 0+100x99 stale _x2 0x1 0+100x20 2000x60}
      - {series: 'sage_wal_sync_duration_seconds_bucket{job="sage",group="red",instance="r1",le="+Inf"}', values: 0+100x99 stale _x2 0x1 0+100x20 2000x60}
      - {series: 'sage_clock_offset_seconds{job="sage",group="red",instance="r1"}', values: 0.01x180}
      - {series: 'sage_log_lines_lost_total{job="sage",instance="r1"}', values: 5x99 stale _x2 0x80}
    promql_expr_test:
      - {eval_time: 3h, expr: 'max_over_time(ALERTS{alertstate="firing"}[3h])'}

  # A leader is missing for one minute, and later for good.
  - interval: 1m
    input_series:
      - {series: 'sage_ring_group_has_leader{job="sage",instance="c1",group="blue"}', values: 1x20}
      - {series: 'sage_ring_group_has_leader{job="sage",instance="c1",group="red"}', values: 1x3 0 1 0x9}
    promql_expr_test:
      # SageNotMonitored fires in every test that has no series of `up`.
      - {eval_time: 6m, expr: &firing 'ALERTS{alertstate="firing",alertname!="SageNotMonitored"}'}
      - eval_time: 7m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageNoLeader",alertstate="firing",severity="critical",job="sage",group="red"}
            value: 1

  - interval: 1m
    input_series:
      - {series: 'sage_request_errors_total{job="sage",instance="c",code="version_mismatch"}', values: 0+9x20}
      - {series: 'sage_request_errors_total{job="sage",instance="c",code="disk_full"}', values: 5x9 6x9}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing}
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SagePutsRefused",alertstate="firing",severity="critical",job="sage",instance="c",code="disk_full"}
            value: 1

  # All servers are down for a moment, and later for good.
  - interval: 1m
    input_series:
      - {series: 'up{job="sage",instance="r1"}', values: 0x3 1 0 1 0x9}
      - {series: 'up{job="sage",instance="r2"}', values: 1x4 0 1 0x9}
    promql_expr_test:
      - {eval_time: 7m, expr: *firing}
      - eval_time: 8m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageDown",alertstate="firing",severity="critical",job="sage"}
            value: 1

  # One burst of errors, and later 2 % all the time. Failed conditions and probes don't count.
  - interval: 1m
    input_series:
      - {series: 'sage_request_duration_seconds_count{job="sage",instance="c",operation="getValue",status="200"}', values: 0+100x40}
      - {series: 'sage_request_duration_seconds_count{job="sage",instance="c",operation="ready",status="503"}', values: 0+900x40}
      - {series: 'sage_request_errors_total{job="sage",instance="c",code="unavailable"}', values: 0x4 90x14 92+2x20}
      - {series: 'sage_request_errors_total{job="sage",instance="c",code="version_mismatch"}', values: 0+50x40}
    promql_expr_test:
      - {eval_time: 26m, expr: *firing}
      - eval_time: 27m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageHighErrorRate",alertstate="firing",severity="critical",job="sage",instance="c",code="unavailable"}
            value: 1

  # 5 % of the reads become slow. Operations on many keys may take as long as they need.
  - interval: 1m
    input_series:
      - {series: 'sage_request_duration_seconds_bucket{job="sage",instance="c",operation="getValue",le="0.4096"}', values: 0+100x9 995+95x30}
      - {series: 'sage_request_duration_seconds_bucket{job="sage",instance="c",operation="getValue",le="0.8192"}', values: 0+100x40}
      - {series: 'sage_request_duration_seconds_bucket{job="sage",instance="c",operation="getValue",le="+Inf"}', values: 0+100x40}
      - {series: 'sage_request_duration_seconds_bucket{job="sage",instance="c",operation="listKeys",le="0.4096"}', values: 0x40}
      - {series: 'sage_request_duration_seconds_bucket{job="sage",instance="c",operation="listKeys",le="+Inf"}', values: 0+100x40}
    promql_expr_test:
      - {eval_time: 20m, expr: *firing}
      - eval_time: 21m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageSlowRequests",alertstate="firing",severity="warning",job="sage",instance="c",operation="getValue"}
            value: 1

  # A replica is missing for four minutes, as in a restart, and later for good. The leader changes.
  - interval: 1m
    input_series:
      - {series: 'sage_raft_voters{job="sage",group="red",instance="r1"}', values: 3x40}
      - {series: 'sage_raft_voters{job="sage",group="red",instance="r2"}', values: 3x40}
      - {series: 'sage_raft_voters_in_sync{job="sage",group="red",instance="r1"}', values: 3x4 2x3 3x5 2x2 stale}
      - {series: 'sage_raft_voters_in_sync{job="sage",group="red",instance="r2"}', values: _x17 2x20}
    promql_expr_test:
      - {eval_time: 19m, expr: *firing}
      - eval_time: 20m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageRedundancyLost",alertstate="firing",severity="warning",job="sage",group="red"}
            value: 1

  # A replica that knows no leader is not behind it.
  - interval: 1m
    input_series:
      - {series: 'sage_staleness_seconds{job="sage",group="red",instance="r1"}', values: 0.1x9 11x20}
      - {series: 'sage_staleness_seconds{job="sage",group="red",instance="r2"}', values: 0.1x9 60+60x20}
      - {series: 'sage_raft_has_leader{job="sage",group="red",instance="r1"}', values: 1x40}
      - {series: 'sage_raft_has_leader{job="sage",group="red",instance="r2"}', values: 1x9 0x20}
    promql_expr_test:
      - {eval_time: 14m, expr: *firing}
      - eval_time: 15m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageReplicaLags",alertstate="firing",severity="warning",job="sage",group="red",instance="r1"}
            value: 1

  - interval: 1m
    input_series:
      - {series: 'sage_raft_pending_write_age_seconds{job="sage",group="red",instance="r1"}', values: 0 3 8}
    promql_expr_test:
      - {eval_time: 1m, expr: *firing}
      - eval_time: 2m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageWritesStuck",alertstate="firing",severity="critical",job="sage",group="red"}
            value: 1

  - interval: 1m
    input_series:
      - {series: 'sage_raft_stalled_members{job="sage",group="red",instance="r1"}', values: 0 0 1}
    promql_expr_test:
      - {eval_time: 1m, expr: *firing}
      - eval_time: 2m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageLeaderStalled",alertstate="firing",severity="warning",job="sage",group="red"}
            value: 1

  # Ten changes within a few minutes, as in two rolling restarts, and later one every minute.
  - interval: 1m
    input_series:
      - {series: 'sage_raft_leader_changes_total{job="sage",group="red",instance="r1"}', values: 1x4 2+1x9 11x20 12+1x20}
    promql_expr_test:
      - {eval_time: 45m, expr: *firing}
      - eval_time: 46m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageLeaderUnstable",alertstate="firing",severity="warning",job="sage",group="red"}
            value: 1

  - interval: 1m
    input_series:
      - {series: 'sage_ready{job="sage",instance="r1"}', values: 0x3 1 0x9}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing}
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageNotReady",alertstate="firing",severity="warning",job="sage",instance="r1"}
            value: 1

  - interval: 1m
    input_series:
      - {series: 'up{job="sage",instance="r1"}', values: 1 0x3 1 0x9}
      - {series: 'up{job="sage",instance="r1/shards/red"}', values: 1 0x3 1 0x9}
      - {series: 'up{job="sage",instance="r2"}', values: 1x20}
      - {series: 'up{job="other",instance="o"}', values: 0x20}
    promql_expr_test:
      - {eval_time: 10m, expr: *firing}
      - eval_time: 11m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageTargetDown",alertstate="firing",severity="warning",job="sage",instance="r1"}
            value: 1

  # A node, and one of its replicas.
  - interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{job="sage",instance="r1"}', values: 100x9 200 300 400 500 500}
      - {series: 'process_start_time_seconds{job="sage",instance="r1/shards/red"}', values: 100x9 200 300 400 500 500}
      - {series: 'process_start_time_seconds{job="other",instance="o"}', values: 0+1x20}
    promql_expr_test:
      - {eval_time: 12m, expr: *firing}
      - eval_time: 13m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageRestarts",alertstate="firing",severity="warning",job="sage",instance="r1"}
            value: 1

  - interval: 1m
    input_series:
      - {series: 'up{job="other",instance="o"}', values: 1x20}
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertstate="firing"}'}
      - eval_time: 10m
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - {labels: 'ALERTS{alertname="SageNotMonitored",alertstate="firing",severity="warning",job=""}', value: 1}

  - interval: 1m
    input_series:
      - {series: 'sage_state_differs{job="sage",group="red",instance="r1"}', values: 0x4 1 0x20}
    promql_expr_test:
      - {eval_time: 4m, expr: *firing}
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageReplicasDiffer",alertstate="firing",severity="critical",job="sage",group="red"}
            value: 1

  # A violation before the first scrape counts, until a restart.
  - interval: 1m
    input_series:
      - {series: 'sage_invariant_violations_total{job="sage",instance="r1"}', values: 1x4 0x4}
      - {series: 'sage_invariant_violations_total{job="sage",instance="r1/shards/red"}', values: 1x4 0x4}
    promql_expr_test:
      - eval_time: 1m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageInvariantViolated",alertstate="firing",severity="critical",job="sage",instance="r1"}
            value: 1
      - {eval_time: 6m, expr: *firing}

  # A restart sets the counter back.
  - interval: 1m
    input_series:
      - {series: 'sage_corruption_found_total{job="sage",group="red",instance="r1",file="log"}', values: 3x4 0x4 1x9}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing}
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageCorruptionFound",alertstate="firing",severity="warning",job="sage",group="red",instance="r1",file="log"}
            value: 1

  # In GiB: the reserve is 1, and 5 are free.
  - interval: 1m
    input_series:
      - {series: 'sage_disk_reserve_bytes{job="sage",group="red",instance="r1"}', values: 1073741824x20}
      - {series: 'sage_disk_free_bytes{job="sage",group="red",instance="r1"}', values: 5368709120x4 5368709119x20}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing}
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageDiskNearlyFull",alertstate="firing",severity="warning",job="sage",group="red",instance="r1"}
            value: 1

  # A replica without a limit has only the first of these metrics.
  - interval: 1m
    input_series:
      - {series: 'sage_memory_bytes{job="sage",group="red",instance="r1"}', values: 900x4 901x20}
      - {series: 'sage_memory_limit_bytes{job="sage",group="red",instance="r1"}', values: 1000x40}
      - {series: 'sage_memory_bytes{job="sage",group="red",instance="r2"}', values: 5000x40}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing}
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageMemoryNearlyFull",alertstate="firing",severity="warning",job="sage",group="red",instance="r1"}
            value: 1

  # 2 % of the syncs become slow. Then nothing is written, which says nothing about a disk.
  - interval: 1m
    input_series:
      - {series: 'sage_wal_sync_duration_seconds_bucket{job="sage",group="red",instance="r1",le="0.1024"}', values: 0+100x9 998+98x20 2958x20}
      - {series: 'sage_wal_sync_duration_seconds_bucket{job="sage",group="red",instance="r1",le="0.2048"}', values: 0+100x30 3000x20}
      - {series: 'sage_wal_sync_duration_seconds_bucket{job="sage",group="red",instance="r1",le="+Inf"}', values: 0+100x30 3000x20}
    promql_expr_test:
      - {eval_time: 21m, expr: *firing}
      - eval_time: 22m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageSlowDisk",alertstate="firing",severity="warning",job="sage",group="red",instance="r1"}
            value: 1
      - {eval_time: 40m, expr: *firing}

  # One slow moment, and later a slow disk under both replicas of a node.
  - interval: 1m
    input_series:
      - {series: 'sage_disk_sync_seconds{job="sage",group="red",instance="m2/shards/red"}', values: 0.01 0.6 0.25x2 0.6x9}
      - {series: 'sage_disk_sync_seconds{job="sage",group="blue",instance="m2/shards/blue"}', values: 0.01x4 0.5x9}
    promql_expr_test:
      - {eval_time: 2m, expr: *firing}
      - {eval_time: 5m, expr: *firing}
      - eval_time: 6m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageDiskStalls",alertstate="firing",severity="warning",job="sage",instance="m2"}
            value: 1

  # The clock of these tests starts at 0.
  - interval: 1m
    input_series:
      - {series: 'sage_certificate_expires_seconds{certificate="intermediate",job="sage",instance="r1"}', values: 1210140x20}
      - {series: 'sage_certificate_expires_seconds{certificate="intermediate",job="sage",instance="r1/shards/red"}', values: 1210140x20}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing}
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageCertificateExpires",alertstate="firing",severity="warning",certificate="intermediate",job="sage",instance="r1"}
            value: 1

  - interval: 1m
    input_series:
      - {series: 'sage_clock_offset_seconds{job="sage",group="red",instance="r1"}', values: -1x4 -1.1x20}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing}
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageClockOffset",alertstate="firing",severity="warning",job="sage",group="red",instance="r1"}
            value: 1

  - interval: 1m
    input_series:
      - {series: 'sage_log_lines_lost_total{job="sage",instance="r1"}', values: 3x4 0x4 1x9}
      - {series: 'sage_log_lines_lost_total{job="sage",instance="r1/shards/red"}', values: 3x4 0x4 1x9}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing}
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageLogLinesLost",alertstate="firing",severity="warning",job="sage",instance="r1"}
            value: 1

  - interval: 1m
    input_series:
      - {series: 'sage_archive_age_seconds{job="sage",group="red",instance="r1"}', values: 60x8 61+60x9}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing}
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageArchiveStale",alertstate="firing",severity="critical",job="sage",group="red"}
            value: 1

  - interval: 1m
    input_series:
      - {series: 'sage_archive_failing{job="sage",group="red",instance="r1"}', values: 0x3 1 0x3 1x9}
    promql_expr_test:
      - {eval_time: 5m, expr: *firing}
      - {eval_time: 9m, expr: *firing}
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageArchiveFailing",alertstate="firing",severity="warning",job="sage",group="red",instance="r1"}
            value: 1

  - interval: 1m
    input_series:
      - {series: 'sage_archive_losses_total{job="sage",group="red",instance="r1"}', values: 0x9 1x9}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing}
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageArchiveLostObjects",alertstate="firing",severity="critical",job="sage",group="red",instance="r1"}
            value: 1

  - interval: 1m
    input_series:
      - {series: 'sage_raft_has_leader{job="sage",group="red",instance="r1"}', values: 1x19}
      - {series: 'sage_archive_age_seconds{job="sage",group="red",instance="r1"}', values: 5x19}
      - {series: 'sage_raft_has_leader{job="sage",group="blue",instance="b1"}', values: _x9 1x9}
      - {series: 'sage_raft_has_leader{job="other-sage",group="red",instance="o1"}', values: 1x19}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing}
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageNotArchived",alertstate="firing",severity="critical",job="sage",group="blue",instance="b1"}
            value: 1

  - interval: 1m
    input_series:
      - {series: 'sage_abandoned_writes_total{job="sage",instance="n1"}', values: 0x9 3x19}
      - {series: 'sage_abandoned_writes_total{job="sage",instance="n1/shards/red"}', values: 0x9 3x19}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing}
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - labels: ALERTS{alertname="SageWritesDropped",alertstate="firing",severity="warning",job="sage",instance="n1"}
            value: 1
      - {eval_time: 25m, expr: *firing}
