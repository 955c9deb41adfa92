# Alert rules for SageDB. Each has a test in alerts_test.yaml.
#
# critical: users are affected, or data is in danger. warning: look at it within a day.
#
# The rules find SageDB's processes by their job, which must have "sage" in its name. Descriptions name
# sections of the manual. Limits for percentiles are bounds of the histogram's buckets, because
# Prometheus can only guess between them. The replicas of a node, at …/shards/…, also report the
# metrics of their process, so rules about processes leave them out.
groups:
  - name: sagedb
    rules:
      # Requests fail.

      - alert: SageNoLeader
        expr: min by (job, group) (sage_ring_group_has_leader) == 0
        for: 30s # a failover takes about two seconds at most
        labels: {severity: critical}
        annotations:
          summary: Shard {{ $labels.group }} has no leader
          description: >-
            Reads and writes of the keys in this shard fail; other shards work. A majority of its replicas
            is down or can't be reached, from each other or from a coordinator. `sage status` shows which.
            Start them, or repair the network.

      - alert: SageWritesStuck
        expr: max by (job, group) (sage_raft_pending_write_age_seconds) >= 4 # the default timeout of a request
        labels: {severity: critical}
        annotations:
          summary: A write to shard {{ $labels.group }} has waited for {{ $value | humanizeDuration }}
          description: >-
            The shard has a leader, but commits nothing, or too slowly. Check the disks, and whether large
            packets get from the leader to the other replicas
            (see "When something is wrong" in docs/troubleshoot.md).

      - alert: SageDown
        expr: max by (job) (up{job=~".*sage.*"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No server of {{ $labels.job }} answers Prometheus
          description: >-
            All servers are down, or the network to them. The last lines of their logs say why they ended
            (see "When something is wrong" in docs/troubleshoot.md).

      - alert: SagePutsRefused
        expr: >-
          sum by (job, instance, code)
          (rate(sage_request_errors_total{code=~"disk_full|out_of_memory_budget"}[5m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "Puts through {{ $labels.instance }} are refused: {{ $labels.code }}"
          description: >-
            A leader has no space left, perhaps on another server: `sage status` names it. Reads and deletes
            still work. For disk_full, free some space on its disk; for out_of_memory_budget, delete keys or
            raise --max-memory (see "Memory" in docs/capacity.md).

      - alert: SageHighErrorRate
        expr: >-
          sum by (job, instance, code)
          (rate(sage_request_errors_total{code=~"no_leader|outcome_unknown|overloaded|unavailable"}[5m]))
          / on (job, instance) group_left
          sum by (job, instance)
          (rate(sage_request_duration_seconds_count{operation!~"health|metrics|ready|rpc"}[5m]))
          > 0.01
        for: 5m # longer than one burst of errors can raise the rate
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail: {{ $labels.code }}"
          description: >-
            The table of errors in docs/api.md explains the code. If no other alert gives the cause, read
            the log of this process.

      - alert: SageSlowRequests
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, operation, le)
          (rate(sage_request_duration_seconds_bucket{operation=~"getValue|putValue|GET|SET"}[5m]))) > 0.4096
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.operation }} at {{ $labels.instance }} takes {{ $value | humanizeDuration }} (99th percentile)"
          description: >-
            Users wait. The dashboard shows whether the disks, the processors or the number of requests
            changed at the same time.

      # The next failure would be worse.

      - alert: SageRedundancyLost
        expr: max by (job, group) (sage_raft_voters - sage_raft_voters_in_sync) > 0
        for: 5m # enough for a replica to restart
        labels: {severity: warning}
        annotations:
          summary: Shard {{ $labels.group }} works without {{ $value }} of its replicas
          description: >-
            A shard needs more than half of its replicas, and with --quorum its writes may fail already.
            Start the missing replica (see "A replica or its disk is lost" in docs/troubleshoot.md).

      - alert: SageReplicaLags
        expr: sage_staleness_seconds > 10 and sage_raft_has_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value | humanizeDuration }} behind its leader"
          description: >-
            Its stale reads are old, and it can't replace the leader. Its disk, its processor or the network
            to it is too slow, or a clock is wrong.

      - alert: SageLeaderUnstable
        expr: max by (job, group) (increase(sage_raft_leader_changes_total[15m])) > 10
        labels: {severity: warning}
        annotations:
          summary: Shard {{ $labels.group }} changed its leader {{ $value | printf "%.0f" }} times in 15 minutes
          description: >-
            Each change delays requests for up to two seconds. Usual causes are slow disks, busy processors
            and an unreliable network. Two rolling restarts cause fewer changes than this.

      - alert: SageLeaderStalled
        expr: max by (job, group) (sage_raft_stalled_members) > 0
        labels: {severity: warning}
        annotations:
          summary: A leader of shard {{ $labels.group }} could not replicate, and has stepped down
          description: >-
            Its small packets arrive, but not its log. `sage status` names it. Check its MTU and the firewalls.

      - alert: SageNotReady
        expr: sage_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs, but can't serve requests"
          description: >-
            `curl {{ $labels.instance }}/ready` gives the reason, with TLS
            `curl --cacert ca.pem https://{{ $labels.instance }}/ready`
            (see "When something is wrong" in docs/troubleshoot.md).

      - alert: SageTargetDown
        expr: up{job=~".*sage.*",instance!~".+/shards/.+"} == 0
        for: 5m # a replica with much data answers only after it has loaded it
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus"
          description: >-
            The process or its machine is down, or the network to it. The last lines of its log say why it
            ended (see "When something is wrong" in docs/troubleshoot.md).

      - alert: SageRestarts
        expr: changes(process_start_time_seconds{job=~".*sage.*",instance!~".+/shards/.+"}[1h]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} restarted {{ $value }} times within an hour"
          description: >-
            Something ends the process again and again. The last lines of its log say why, unless the kernel
            killed it because the machine ran out of memory.

      - alert: SageNotMonitored
        expr: absent(up{job=~".*sage.*"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus has no targets with "sage" in the name of their job
          description: None of the other alerts can work. Correct the Prometheus scrape configuration.

      # Data is in danger.

      - alert: SageReplicasDiffer
        expr: max by (job, group) (max_over_time(sage_state_differs[15m])) == 1
        labels: {severity: critical}
        annotations:
          summary: Replicas of shard {{ $labels.group }} have different data
          description: >-
            If this ends within 20 minutes, the shard has replaced the wrong replica: test the memory of
            its machine. If it does not, stop writing and copy all data directories
            (see "Replicas differ" in docs/troubleshoot.md).

      # Not increase(): a replica that replays its log counts before the first scrape.
      - alert: SageInvariantViolated
        expr: sage_invariant_violations_total{instance!~".+/shards/.+"} > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has violated an invariant"
          description: >-
            This is a bug, and data may be wrong. Save the log of the process, and report it
            (see "An invariant is violated" in docs/troubleshoot.md).

      - alert: SageCorruptionFound
        expr: increase(sage_corruption_found_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} found a corrupt {{ $labels.file }} on its disk"
          description: >-
            The replica replaces the file from memory, so nothing is lost. But the disk returned other
            data than was written: check it, and replace it if this happens again.

      # Something runs out.

      - alert: SageDiskNearlyFull
        expr: sage_disk_free_bytes < sage_disk_reserve_bytes + 4 * 1024^3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has only {{ $value | humanize1024 }}B of free disk space"
          description: >-
            A leader refuses puts when less than sage_disk_reserve_bytes is free, and its log grows
            while another replica catches up. Free some space, or use a larger disk
            (see "Disk" in docs/capacity.md).

      - alert: SageMemoryNearlyFull
        expr: sage_memory_bytes / sage_memory_limit_bytes > 0.9 unless sage_memory_evicting == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of --max-memory"
          description: >-
            At 100 % the shard refuses puts. Delete keys, let them expire, or raise --max-memory on all
            replicas of the shard (see "Memory" in docs/capacity.md).

      - alert: SageSlowDisk
        expr: >-
          histogram_quantile(0.99, sum by (job, group, instance, le)
          (rate(sage_wal_sync_duration_seconds_bucket[5m]))) > 0.1024
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Syncs of the log on {{ $labels.instance }} take {{ $value | humanizeDuration }} (99th percentile)"
          description: >-
            Each write waits for the syncs of a majority. Look for other programs that use this disk, or use
            a faster one.

      # The histogram above lacks a sync that never ends. One alert covers all replicas of a node.
      - alert: SageDiskStalls
        expr: >-
          max by (job, instance)
          (label_replace(sage_disk_sync_seconds, "instance", "$1", "instance", "(.+)/shards/.+")) > 0.25
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow: a sync takes {{ $value | humanizeDuration }}"
          description: >-
            Writes are slow if a majority has such disks. Check whether the disk has used up its burst credit,
            or is failing (see "Disk" in docs/capacity.md).

      - alert: SageCertificateExpires
        expr: sage_certificate_expires_seconds{instance!~".+/shards/.+"} - time() < 14 * 24 * 3600
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: >-
            Then clients and other servers can't connect to it any more. Renew the certificate, which needs no
            restart (see "Encryption" in docs/secure.md).

      - alert: SageArchiveStale
        expr: max by (job, group) (sage_archive_age_seconds) > 60
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Shard {{ $labels.group }} has confirmed no restore point for {{ $value | humanizeDuration }}"
          description: >-
            Newer writes can't be restored, and a long outage leaves a gap. `sage status` shows the error
            (see "Continuous backup" in docs/backup.md).

      - alert: SageArchiveFailing
        expr: sage_archive_failing == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can't write the archive, or can't read it back"
          description: >-
            `sage status` shows the error. All nodes need the same bucket or shared directory, and the same
            key (see "Continuous backup" in docs/backup.md).

      - alert: SageArchiveLostObjects
        expr: increase(sage_archive_losses_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "The archive of shard {{ $labels.group }} has lost objects"
          description: >-
            The leader replaces them with a new snapshot, but earlier restore points may be lost. Run
            `sage archive verify`, and find out what has deleted or changed them
            (see "Continuous backup" in docs/backup.md).

      - alert: SageNotArchived
        expr: >-
          (sage_raft_has_leader unless on (job, instance) sage_archive_age_seconds)
          and on (job) sage_archive_age_seconds
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} runs without --archive, unlike other replicas"
          description: >-
            While it leads its shard, the cluster gets no new restore points. Start all nodes with the same
            --archive (see "Continuous backup" in docs/backup.md).

      - alert: SageWritesDropped
        expr: increase(sage_abandoned_writes_total{instance!~".+/shards/.+"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has dropped {{ $value | printf "%.0f" }} writes of clients that had left'
          description: >-
            None of them was acknowledged, and a client that has timed out usually resends its write. But a
            program that doesn't read its replies has lost it. The node's log has the clients' addresses
            (see "Timeouts and resends" in docs/redis-errors.md).

      # Something is set up wrong.

      - alert: SageClockOffset
        expr: abs(sage_clock_offset_seconds) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is {{ $value | humanizeDuration }} off"
          description: >-
            Make sure that NTP runs. If the clock is right, the shard's time is off. While it is behind, keys with
            an absolute expiry (EXAT, EXPIREAT) expire late by as much. `sage status` says what to do
            (see "Clocks" in docs/troubleshoot.md).

      - alert: SageLogLinesLost
        expr: increase(sage_log_lines_lost_total{instance!~".+/shards/.+"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} could not write {{ $value | printf "%.0f" }} lines of its log'
          description: The disk with the logs is full, or the program that reads them is too slow.
