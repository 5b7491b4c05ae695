# Alerts for Prometheus; docs/guide/monitoring.md says how to use them.
# testing/operations/test_alerts.py makes the faults of most alerts. Every action is safe to follow.
# "page": somebody gets up. "ticket": somebody looks at it today.
# A test of the health model checks that every kind of problem has a rule.
groups:
  - name: ogee
    rules:
      # Without the label `instance`, the history continues when another MDS node leads. A new
      # leader's sums are too small until all disks have reported, so these rules skip them.
      - record: ogee:used_bytes
        expr: >-
          max(ogee_mds_raw_used_bytes) unless on () (ogee_disk_up == 1 unless ogee_disk_free_bytes)
      - record: ogee:free_bytes
        expr: >-
          max(ogee_mds_raw_free_bytes) unless on () (ogee_disk_up == 1 unless ogee_disk_free_bytes)
      # At the rate of the last day; 365 means a year or more. The rate is that of the used bytes,
      # because the free bytes jump when a disk is added.
      - record: ogee:days_until_full
        expr: >-
          clamp_max(
            last_over_time(ogee:free_bytes[1h]) / clamp_min(deriv(ogee:used_bytes[1d]) * 86400, 1),
            365)

      - alert: OgeeIoStandsStill
        expr: max(ogee_mds_copysets_stopped) > 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: >-
            IO of some guests waits: {{ $value }} copysets have no leader or no majority of replicas
          action: >-
            ogee cluster outage names the volumes. Start the chunkservers that are down: ogee
            disk ls
      # Whatever the cause is, unless another page names it.
      - alert: OgeeGuestsWait
        expr: >-
          max(ogee_mds_problems{kind="io-waits"}) > 0
          unless max(ogee_mds_problems{kind=~"copysets-stopped|disk-full"}) > 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "Clients report IO that waits"
          action: "ogee status names them and their broken links"
      - alert: OgeeReadsFail
        expr: max by (kind) (ogee_mds_problems{kind=~"pages-lost|data-lost|reads-fail"}) > 0
        labels: {severity: page}
        annotations:
          summary: "Parts of some volumes or snapshots cannot be read: {{ $labels.kind }}"
          action: "ogee status names them, and says what to do"
      - alert: OgeeRepairWaits
        expr: max(ogee_mds_problems{kind="pages-damaged"}) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "Damaged pages cannot be repaired yet, and their reads may wait"
          action: "ogee status names the volumes. Start the chunkservers that are down"
      # Not the MDS's list of problems: the job that fails may be the one that reports.
      - alert: OgeeJobFailing
        expr: max by (instance, name) (ogee_job_failing) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "Background job {{ $labels.name }} at {{ $labels.instance }} fails or is stuck"
          action: "ogee status and the daemon's log say why"
      # The problems that have no alert of their own.
      - alert: OgeeNeedsAttention
        expr: >-
          max by (kind) (ogee_mds_problems{
            kind=~"link-broken|client-silent|guest-refused|shared-failure-domain|clock-skew"}
            or ogee_mds_problems{kind=~"replicas-differ|io-slow|link-lossy|backup-damaged"}
            or ogee_mds_problems{kind=~"mirror-differs|mirror-incomplete"}
            or ogee_mds_problems{kind=~"no-disks|no-copysets|too-few-replicas|no-arbiter"}
            or ogee_mds_problems{kind=~"disk-hung|disk-missing|chunkserver-failed"}
            or ogee_mds_problems{kind=~"notify-failing|vm-down|vm-unprotected"}
            or ogee_mds_problems{kind=~"disk-flapping|disk-worn|disk-drained"}
            or ogee_mds_problems{kind=~"disk-lost|disk-failed|disk-failing|disk-low"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The cluster has a problem of the kind {{ $labels.kind }}"
          action: "ogee status says where, and ogee events since when"
      # These are normal for a while. A job may fail in a snapclone that nobody scrapes.
      - alert: OgeeProblemLasts
        expr: >-
          max by (kind) (ogee_mds_problems{kind=~"copysets-degraded|link-full|orphans|upgrading"}
            or ogee_mds_problems{kind=~"maintenance|tenant-backups-failing|tenant-client-trouble"}
            or ogee_mds_problems{kind=~"identity-at-limit|job-failing"}) > 0
        for: 6h
        labels: {severity: ticket}
        annotations:
          summary: "For six hours, the cluster has had a problem of the kind {{ $labels.kind }}"
          action: "ogee status says what to do"
      - alert: OgeeStateUnknown
        expr: max(ogee_mds_problems{kind=~"copysets-unknown|reports-awaited"}) > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "The MDS hears too little to know whether guests are served"
          action: "ogee status names who is silent. Check their links to the MDS"
      - alert: OgeeNoMdsLeader
        expr: (max(ogee_mds_leader) or vector(0)) < 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The MDS has no leader: guests continue, but nothing can be attached or made"
          action: "ogee admin mds ls, then start the nodes that are down"
      - alert: OgeeMetadataOutdated
        expr: max(ogee_mds_outdated) > 0
        labels: {severity: page}
        annotations:
          summary: >-
            The metadata is older than the cluster: guests continue, but nothing can be attached or
            made
          action: "ogee admin mds recover --dry-run"
      - alert: OgeeNextFailureStopsIo
        expr: max(ogee_mds_copysets_at_risk) > 0
        for: 20m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} copysets stop if they lose one more replica"
          action: >-
            Stop no chunkserver. ogee cluster outage names the volumes; ogee cluster moves shows
            whether a rebuild runs
      - alert: OgeeDiskFull
        expr: max(ogee_mds_chunkservers_full) > 0
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} chunkservers are full: replicas fall behind, or writes wait"
          action: >-
            ogee cluster outage names the volumes. Add disks, or delete what nobody needs any more:
            ogee trash ls
      # From 85 % on, a disk gives replicas away by itself. That has an hour to help.
      - alert: OgeeDiskNearlyFull
        expr: max by (chunkserver) (1 - ogee_disk_free_bytes / ogee_disk_capacity_bytes) >= 0.85
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "Chunkserver {{ $labels.chunkserver }} is {{ $value | humanizePercentage }} full"
          action: "ogee cluster rebalance shows whether replicas move away. If not, add disks"
      # Only above 70 % used, so that an import into an empty cluster raises no alert.
      - alert: OgeeSpaceEndsSoon
        expr: >-
          ogee:days_until_full < 7
          and last_over_time(ogee:free_bytes[1h]) / last_over_time(ogee:used_bytes[1h]) < 30 / 70
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "All disks together are full within a week"
          action: "ogee status shows what takes the space; add disks"
      - alert: OgeeDiskSlow
        expr: max by (chunkserver) (ogee_disk_slow and ogee_disk_up == 1) > 0
        # The MDS forgets slow reads after ten minutes without any, so this must be shorter.
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Chunkserver {{ $labels.chunkserver }} is much slower than its peers"
          action: >-
            ogee disk ls says what is slow. ogee volume why VOLUME says whether a guest feels
            it
      - alert: OgeeReplicasStuck
        expr: max(ogee_mds_replicas_stuck) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} replicas do not catch up"
          action: >-
            ogee status. Check the network between the chunkservers. Restart one only if
            ogee cluster ok-to-stop ID agrees
      # Not ogee_disk_up: that series ends when the MDS gives a silent disk up.
      - alert: OgeeChunkserverDown
        expr: max(ogee_mds_chunkservers) - max(ogee_mds_chunkservers_up) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} chunkservers are down"
          action: "ogee disk ls names them. Start them, or replace their disks"
      - alert: OgeeMdsNodeDown
        expr: max(ogee_mds_nodes_down) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} nodes of the MDS are down"
          action: "ogee admin mds ls"
      - alert: OgeeMdsDiskLow
        expr: max(ogee_mds_problems{kind="mds-disk-low"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The file systems of {{ $value }} MDS nodes are nearly full"
          action: "ogee status names the hosts and folders. Delete or move other files there"
      - alert: OgeeMdsDiskFull
        expr: max(ogee_mds_problems{kind="mds-disk-full"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The file systems of {{ $value }} MDS nodes are full, and their reserve runs out"
          action: "ogee status names the hosts and folders. Delete or move other files there"
      - alert: OgeeDataDamaged
        expr: >-
          increase(ogee_store_corrupt_pages_total[1h]) > 0
          or increase(ogee_scrub_bad_pages_total[1h]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "The chunkserver at {{ $labels.instance }} found damaged pages on its disk"
          action: "ogee disk scrub status, and look at the health of the disk"
      # They are renewed with 60 of 90 days left.
      - alert: OgeeCertificateExpiring
        expr: min(ogee_mds_certificate_left_seconds) < 45 * 86400
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "A certificate in use expires in {{ $value | humanizeDuration }}"
          action: "ogee access ls says whose. On that host: ogee access renew"
      - alert: OgeeRepositoryUnusable
        expr: min by (repository) (ogee_snapclone_repository_usable) < 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "No backup can be made in repository {{ $labels.repository }}"
          action: "Is its disk mounted, and does its server answer? The log of snapclone says why"
      - alert: OgeeBackupsFail
        expr: sum(increase(ogee_snapclone_tasks_ended_total{end="failed"}[1d])) > 0
        labels: {severity: ticket}
        annotations:
          summary: "Backups or other tasks failed"
          action: "ogee task ls"
      # The MDS names at most ten volumes: those with the oldest backups.
      - alert: OgeeBackupOverdue
        expr: max by (volume) (ogee_backup_overdue_seconds)
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: >-
            Volume {{ $labels.volume }} has had no good backup for {{ $value | humanizeDuration }}
          action: "ogee policy ls says why. There may be more: ogee policy volumes --failing"
      # The ten volumes change all the time while a sync is merely too slow.
      - alert: OgeePolicyFailing
        expr: max(ogee_mds_problems{kind="backups-failing"}) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "A policy has failed, or cannot finish a run before the next is due"
          action: "ogee policy ls"
      # As in `ogee status`, a cluster without any scheduled policy is assumed to be backed up in
      # another way.
      - alert: OgeeVolumesUncovered
        expr: max(ogee_mds_problems{kind="volumes-uncovered"}) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "Some volumes have no active backup policy"
          action: "ogee policy volumes --uncovered"
      # A takeover needs a few seconds. Hosts wait meanwhile, and get no errors.
      - alert: OgeeNvmeUnserved
        expr: max(ogee_mds_problems{kind="nvme-unserved"}) > 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "No gateway serves some NVMe exports, so their hosts wait"
          action: "ogee status says why. Start the gateways that are down: ogee nvme gateway ls"
      - alert: OgeeNvmePathDown
        expr: max(ogee_mds_problems{kind="nvme-path-down"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Some NVMe exports have lost a path"
          action: "Stop no other gateway. ogee status says what is wrong"
      # Both sites raise these, so one of them still does when the other is dead.
      # The MDS calls a mirror late by its own interval.
      - alert: OgeeMirrorLate
        expr: >-
          max by (peer) (ogee_mirror_lag_seconds)
          and max by (peer) (ogee_mirror_volumes{state="late"}) > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "Mirrors with {{ $labels.peer }} lag by up to {{ $value | humanizeDuration }}"
          action: "ogee mirror status says why"
      # Without a first sync there is no lag.
      - alert: OgeeMirrorStuck
        expr: >-
          max(ogee_mds_problems{kind="mirror-late"}) > 0
          unless on () (ogee_mirror_lag_seconds and on (peer) ogee_mirror_volumes{state="late"} > 0)
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "Some volumes have no good copy at the other site"
          action: "ogee status says why"
      - alert: OgeeMirrorConflict
        expr: max(ogee_mds_problems{kind="mirror-conflict"}) > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "Mirrors wait for an admin's decision, and a guest may run at both sites"
          action: "ogee mirror status, at both sites"
