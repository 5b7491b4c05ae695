# The rules with their real durations, on made-up series. testing/operations/test_alerts.py runs
# this.
rule_files: [ogee.rules.yml]
evaluation_interval: 1m
tests:
  - name: all is well
    interval: 1m
    input_series:
      - {series: 'ogee_mds_leader{instance="a"}', values: '1x180'}
      - {series: 'ogee_mds_leader{instance="b"}', values: '0x180'}
      - {series: 'ogee_mds_copysets_stopped{instance="a"}', values: '0x180'}
      - {series: 'ogee_mds_copysets_at_risk{instance="a"}', values: '0x180'}
      - {series: 'ogee_mds_chunkservers{instance="a"}', values: '6x180'}
      - {series: 'ogee_mds_chunkservers{instance="b"}', values: '6x180'}
      - {series: 'ogee_mds_chunkservers_up{instance="a"}', values: '6x180'}
      - {series: 'ogee_disk_up{chunkserver="1"}', values: '1x180'}
      - {series: 'ogee_disk_slow{chunkserver="1"}', values: '0x60 1x2 0x120'}
      - {series: 'ogee_disk_capacity_bytes{chunkserver="1"}', values: '100x180'}
      - {series: 'ogee_disk_free_bytes{chunkserver="1"}', values: '16x180'}
      - {series: 'ogee_backup_overdue_seconds{volume="vm1"}', values: '3600+60x5 stale'}
      - {series: 'ogee_backup_volumes{state="uncovered"}', values: '3x180'}
      - {series: 'ogee_mds_policies', values: '0x180'}
      - {series: 'ogee_mds_chunkservers_full{instance="a"}', values: '0x180'}
      - {series: 'ogee_mds_replicas_stuck{instance="a"}', values: '0x180'}
      - {series: 'ogee_mds_nodes_down{instance="a"}', values: '0x180'}
      - {series: 'ogee_mds_outdated{instance="a"}', values: '0x180'}
      - {series: 'ogee_mds_raw_used_bytes{instance="a"}', values: '300+1x180'}
      - {series: 'ogee_mds_raw_free_bytes{instance="a"}', values: '700-1x180'}
      - {series: 'ogee_store_corrupt_pages_total{instance="c"}', values: '3x180'}
      - {series: 'ogee_scrub_bad_pages_total{instance="c"}', values: '3x180'}
      - {series: 'ogee_snapclone_tasks_ended_total{kind="backup",end="failed"}', values: '2x180'}
      - {series: 'ogee_snapclone_tasks_ended_total{kind="backup",end="done"}', values: '0+1x180'}
      - {series: 'ogee_snapclone_repository_usable{repository="main"}', values: '1x180'}
    promql_expr_test:
      - expr: 'count(count_over_time(ALERTS{alertstate="firing"}[3h])) or vector(0)'
        eval_time: 3h
        exp_samples: [{value: 0}]

  - name: logs fill the system disks
    interval: 1m
    input_series:
      - {series: 'ogee_mds_problems{kind="mds-disk-low"}', values: '0x9 3x19 0x30'}
      - {series: 'ogee_mds_problems{kind="mds-disk-full"}', values: '0x29 3x30'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertname=~"OgeeMdsDisk.*", alertstate="firing"})'
        eval_time: 20m
        exp_samples: [{labels: '{alertname="OgeeMdsDiskLow"}', value: 1}]
      - expr: 'count by (alertname) (ALERTS{alertname=~"OgeeMdsDisk.*", alertstate="firing"})'
        eval_time: 32m
        exp_samples: [{labels: '{alertname="OgeeMdsDiskFull"}', value: 1}]

  - name: two of three hosts are dead
    interval: 1m
    input_series:
      - {series: 'ogee_mds_leader', values: '1x60'}
      - {series: 'ogee_mds_copysets_stopped', values: '0x9 16x50'}
      - {series: 'ogee_mds_chunkservers', values: '6x60'}
      - {series: 'ogee_mds_chunkservers_up', values: '6x9 2x50'}
      - {series: 'ogee_disk_up{chunkserver="1"}', values: '1x9 0x8 stale'}
      - {series: 'ogee_disk_slow{chunkserver="1"}', values: '0x8 1x51'}
    alert_rule_test:
      - {alertname: OgeeIoStandsStill, eval_time: 5m}
      - alertname: OgeeIoStandsStill
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: >-
                IO of some guests waits: 16 copysets have no leader or no majority of replicas
              action: >-
                ogee cluster outage names the volumes. Start the chunkservers that are down: ogee
                disk ls
    promql_expr_test:
      - expr: 'count(ALERTS{alertname="OgeeChunkserverDown",alertstate="firing"})'
        eval_time: 20m
        exp_samples: [{value: 1}]
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 20m, exp_samples: [{value: 2}]}

  - name: nobody leads the MDS, and nobody answers at all
    interval: 1m
    input_series:
      - {series: 'ogee_mds_leader{instance="a"}', values: '1x5 0x10 _x20'}
    promql_expr_test:
      - expr: 'count(ALERTS{alertname="OgeeNoMdsLeader",alertstate="firing"})'
        eval_time: 10m
        exp_samples: [{value: 1}]
      - expr: 'count(ALERTS{alertname="OgeeNoMdsLeader",alertstate="firing"})'
        eval_time: 30m
        exp_samples: [{value: 1}]

  - name: everything else that can be wrong
    interval: 1m
    input_series:
      - {series: 'ogee_mds_leader', values: '1x180'}
      - {series: 'ogee_mds_copysets_at_risk', values: '2x180'}
      - {series: 'ogee_mds_chunkservers_full', values: '1x180'}
      - {series: 'ogee_mds_replicas_stuck', values: '1x180'}
      - {series: 'ogee_mds_nodes_down', values: '1x180'}
      - {series: 'ogee_mds_outdated', values: '1x180'}
      - {series: 'ogee_disk_up{chunkserver="1"}', values: '1x180'}
      - {series: 'ogee_disk_slow{chunkserver="1"}', values: '1x180'}
      - {series: 'ogee_disk_capacity_bytes{chunkserver="1"}', values: '100x180'}
      - {series: 'ogee_disk_free_bytes{chunkserver="1"}', values: '14x180'}
      - {series: 'ogee_backup_overdue_seconds{volume="vm1"}', values: '0+60x180'}
      - {series: 'ogee_mds_problems{kind="volumes-uncovered"}', values: '1x180'}
      - {series: 'ogee_mds_problems{kind="backups-failing"}', values: '1x180'}
      - {series: 'ogee_mds_raw_used_bytes', values: '750+0.1x180'}
      - {series: 'ogee_mds_raw_free_bytes', values: '250-0.1x180'}
      - {series: 'ogee_store_corrupt_pages_total', values: '0x150 2x30'}
      - series: 'ogee_snapclone_tasks_ended_total{kind="backup",end="failed"}'
        values: '0x150 1x30'
      - {series: 'ogee_snapclone_repository_usable{repository="main"}', values: '0x180'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 3h
        exp_samples:
          - {labels: '{alertname="OgeeBackupsFail"}', value: 1}
          - {labels: '{alertname="OgeeDataDamaged"}', value: 1}
          - {labels: '{alertname="OgeeDiskFull"}', value: 1}
          - {labels: '{alertname="OgeeMdsNodeDown"}', value: 1}
          - {labels: '{alertname="OgeeMetadataOutdated"}', value: 1}
          - {labels: '{alertname="OgeeNextFailureStopsIo"}', value: 1}
          - {labels: '{alertname="OgeeReplicasStuck"}', value: 1}
          - {labels: '{alertname="OgeeRepositoryUnusable"}', value: 1}
          - {labels: '{alertname="OgeeSpaceEndsSoon"}', value: 1}
          - {labels: '{alertname="OgeeBackupOverdue"}', value: 1}
          - {labels: '{alertname="OgeePolicyFailing"}', value: 1}
          - {labels: '{alertname="OgeeVolumesUncovered"}', value: 1}
          - {labels: '{alertname="OgeeDiskNearlyFull"}', value: 1}
          - {labels: '{alertname="OgeeDiskSlow"}', value: 1}

  - name: the forecast and its alert survive a change of the MDS leader
    interval: 1m
    input_series:
      # A byte a minute. Nobody leads in minute 101. In minute 102, b has heard of no disk yet.
      - {series: 'ogee_mds_raw_used_bytes{instance="a"}', values: '9000+1x100 stale'}
      - {series: 'ogee_mds_raw_free_bytes{instance="a"}', values: '1000-1x100 stale'}
      - {series: 'ogee_mds_raw_used_bytes{instance="b"}', values: '_x102 0 9103+1x20'}
      - {series: 'ogee_mds_raw_free_bytes{instance="b"}', values: '_x102 0 897-1x20'}
      - {series: 'ogee_disk_up{instance="b"}', values: '_x102 1x21'}
      - {series: 'ogee_disk_free_bytes{instance="b"}', values: '_x103 897-1x20'}
    promql_expr_test:
      - {expr: 'round(ogee:days_until_full * 1440)', eval_time: 102m, exp_samples: [{value: 900}]}
      - {expr: 'round(ogee:days_until_full * 1440)', eval_time: 110m, exp_samples: [{value: 890}]}
      - expr: 'count(ALERTS{alertname="OgeeSpaceEndsSoon",alertstate="firing"})'
        eval_time: 103m
        exp_samples: [{value: 1}]

  - name: a new disk does not hide the growth
    interval: 1m
    input_series:
      - {series: 'ogee_mds_raw_used_bytes', values: '9000+1x60'}
      - {series: 'ogee_mds_raw_free_bytes', values: '1000-1x29 5970-1x30'}
    promql_expr_test:
      - {expr: 'round(ogee:days_until_full * 1440)', eval_time: 1h, exp_samples: [{value: 5940}]}

  - name: a cluster that does not grow lasts a year or more
    interval: 1m
    input_series:
      - {series: 'ogee_mds_raw_used_bytes', values: '9000x30 9000-1x30'}
      - {series: 'ogee_mds_raw_free_bytes', values: '1000x30 1000+1x30'}
    promql_expr_test:
      - {expr: 'max(ogee:days_until_full)', eval_time: 30m, exp_samples: [{value: 365}]}
      - {expr: 'max(ogee:days_until_full)', eval_time: 1h, exp_samples: [{value: 365}]}

  - name: a certificate that is not renewed is reported long before its end
    interval: 1m
    input_series:
      - {series: 'ogee_mds_certificate_left_seconds', values: '5184000x70 3800000x70'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="OgeeCertificateExpiring"}', eval_time: 70m, exp_samples: []}
      - expr: 'count(ALERTS{alertname="OgeeCertificateExpiring",alertstate="firing"})'
        eval_time: 140m
        exp_samples: [{value: 1}]

  - name: pages are lost, a repair waits, and a job fails
    interval: 1m
    input_series:
      - {series: 'ogee_mds_leader', values: '1x20'}
      - {series: 'ogee_mds_problems{kind="pages-lost"}', values: '0x4 2x5 0x9'}
      - {series: 'ogee_mds_problems{kind="pages-damaged"}', values: '0x4 1x5 0x9'}
      - {series: 'ogee_job_failing{instance="a",name="trash"}', values: '0x4 1x5 0x9'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 5m
        exp_samples: [{labels: '{alertname="OgeeReadsFail"}', value: 1}]
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="OgeeReadsFail"}', value: 1}
          - {labels: '{alertname="OgeeRepairWaits"}', value: 1}
          - {labels: '{alertname="OgeeJobFailing"}', value: 1}
      - {expr: 'ALERTS', eval_time: 12m}

  - name: problems without a metric of their own
    interval: 1m
    input_series:
      - {series: 'ogee_mds_leader', values: '1x400'}
      - {series: 'ogee_mds_problems{kind="data-lost"}', values: '1x400'}
      - {series: 'ogee_mds_problems{kind="no-copysets"}', values: '1x400'}
      - {series: 'ogee_mds_problems{kind="copysets-unknown"}', values: '1x400'}
      - {series: 'ogee_mds_problems{kind="upgrading"}', values: '1x400'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="OgeeReadsFail"}', value: 1}
          - {labels: '{alertname="OgeeNeedsAttention"}', value: 1}
          - {labels: '{alertname="OgeeStateUnknown"}', value: 1}
      - expr: 'count(ALERTS{alertstate="firing", alertname="OgeeProblemLasts"})'
        eval_time: 370m
        exp_samples: [{value: 1}]

  - name: a mirror is late, then one has no first sync, then both sites are primary
    interval: 1m
    input_series:
      - {series: 'ogee_mds_leader', values: '1x50'}
      - {series: 'ogee_mirror_lag_seconds{peer="daily"}', values: '80000x50'}
      - {series: 'ogee_mirror_volumes{peer="daily",state="late"}', values: '0x50'}
      - {series: 'ogee_mirror_lag_seconds{peer="west"}', values: '600x20 5x29'}
      - {series: 'ogee_mirror_volumes{peer="west",state="late"}', values: '2x20 0x29'}
      - {series: 'ogee_mds_problems{kind="mirror-late"}', values: '1x40 0x9'}
      - {series: 'ogee_mds_problems{kind="mirror-conflict"}', values: '0x40 1x9'}
    alert_rule_test:
      - eval_time: 20m
        alertname: OgeeMirrorLate
        exp_alerts:
          - exp_labels: {severity: ticket, peer: west}
            exp_annotations:
              summary: "Mirrors with west lag by up to 10m 0s"
              action: "ogee mirror status says why"
    promql_expr_test:
      - {expr: 'count(ALERTS)', eval_time: 20m, exp_samples: [{value: 1}]}
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 40m
        exp_samples: [{labels: '{alertname="OgeeMirrorStuck"}', value: 1}]
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 50m
        exp_samples: [{labels: '{alertname="OgeeMirrorConflict"}', value: 1}]

  - name: one gateway dies, and later the other
    interval: 1m
    input_series:
      - {series: 'ogee_mds_leader', values: '1x20'}
      - {series: 'ogee_mds_problems{kind="nvme-path-down"}', values: '1x10 0x9'}
      - {series: 'ogee_mds_problems{kind="nvme-unserved"}', values: '1 0x9 1x9'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: []}
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples: [{labels: '{alertname="OgeeNvmePathDown"}', value: 1}]
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 13m
        exp_samples: [{labels: '{alertname="OgeeNvmeUnserved"}', value: 1}]
