# Cases for `promtool test rules`. Each rule sees two clusters: `blixard` is in trouble, and `quiet` is nearly so.
# Cluster-wide series come from two nodes, and must raise one alert.
rule_files: [alerts.yml]
evaluation_interval: 5m
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="blixard", instance="a"}', values: '0x60'}
      - {series: 'up{job="blixard", instance="c"}', values: '1x60'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardUnreachable
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, instance: a}
            exp_annotations:
              summary: "Prometheus cannot scrape a."
              description: "Check the daemon, its HTTP listener and the token."

  - interval: 1m
    input_series:
      - {series: 'blixard_node_quorum{job="blixard", instance="a"}', values: '0x60'}
      - {series: 'blixard_node_quorum{job="quiet", instance="c"}', values: '1x58 0 1'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardNoQuorum
        exp_alerts:
          - exp_labels: {severity: critical, job: blixard, instance: a}
            exp_annotations:
              summary: "a has no quorum."
              description: "It rejects writes. Start the missing voters, or repair the network."

  - interval: 1m
    input_series:
      - {series: 'blixard_cluster_voters{job="blixard", instance="a"}', values: '5x60'}
      - {series: 'blixard_cluster_voters{job="blixard", instance="b"}', values: '5x60'}
      - {series: 'blixard_cluster_voters{job="quiet", instance="c"}', values: '5x60'}
      - {series: 'blixard_cluster_voters_up{job="blixard", instance="a"}', values: '3x60'}
      - {series: 'blixard_cluster_voters_up{job="blixard", instance="b"}', values: '3x60'}
      - {series: 'blixard_cluster_voters_up{job="quiet", instance="c"}', values: '4x60'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardQuorumAtRisk
        exp_alerts:
          - exp_labels: {severity: critical, job: blixard}
            exp_annotations:
              summary: "The loss of one more voter would stop the cluster."
              description: "Start the voters that nodes/list shows as down or lost, or replace them."

  - interval: 1m
    input_series:
      - {series: 'blixard_cluster_node_up{job="blixard", instance="a", node="gamma"}', values: '0x60'}
      - {series: 'blixard_cluster_node_up{job="blixard", instance="b", node="gamma"}', values: '0x60'}
      - {series: 'blixard_cluster_node_up{job="quiet", instance="c", node="gamma"}', values: '1x57 0x2'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardNodeDown
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, node: gamma}
            exp_annotations:
              summary: "The node gamma is down or lost."
              description: "Start its daemon, or remove the node."

  - interval: 1m
    input_series:
      - {series: 'blixard_node_raft_term{job="blixard", instance="a"}', values: '1+1x60'}
      - {series: 'blixard_node_raft_term{job="blixard", instance="b"}', values: '1+1x60'}
      - {series: 'blixard_node_raft_term{job="quiet", instance="c"}', values: '1x55 2x4'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardFrequentElections
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard}
            exp_annotations:
              summary: "The cluster keeps electing leaders."
              description: "Check the voters' disks, load and network."

  - interval: 1m
    input_series:
      - {series: 'blixard_node_commit_duration_seconds_bucket{job="blixard", instance="a", le="1"}', values: '0+90x60'}
      - {series: 'blixard_node_commit_duration_seconds_bucket{job="quiet", instance="c", le="1"}', values: '0+100x60'}
      - series: 'blixard_node_commit_duration_seconds_bucket{job="blixard", instance="a", le="2.5"}'
        values: '0+100x60'
      - {series: 'blixard_node_commit_duration_seconds_bucket{job="quiet", instance="c", le="2.5"}', values: '0+100x60'}
      - series: 'blixard_node_commit_duration_seconds_bucket{job="blixard", instance="a", le="+Inf"}'
        values: '0+100x60'
      - series: 'blixard_node_commit_duration_seconds_bucket{job="quiet", instance="c", le="+Inf"}'
        values: '0+100x60'
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardSlowCommits
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, instance: a}
            exp_annotations:
              summary: "Over 1% of the commits through a take more than a second."
              description: "Check the voters' disks and the network."

  - interval: 1m
    input_series:
      - {series: 'blixard_node_commit_failures_total{job="blixard", instance="a"}', values: '0+1x60'}
      - {series: 'blixard_node_commit_failures_total{job="quiet", instance="c"}', values: '0x56 9x3'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardCommitsFailing
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, instance: a}
            exp_annotations:
              summary: "Writes through a keep failing."
              description: "Read its status and the daemon's log."

  - interval: 1m
    input_series:
      - {series: 'blixard_node_disk_available_bytes{job="blixard", instance="a"}', values: '9x60'}
      - {series: 'blixard_node_disk_available_bytes{job="quiet", instance="c"}', values: '11x60'}
      - {series: 'blixard_node_disk_size_bytes{job="blixard", instance="a"}', values: '100x60'}
      - {series: 'blixard_node_disk_size_bytes{job="quiet", instance="c"}', values: '100x60'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardDiskLow
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, instance: a}
            exp_annotations:
              summary: "Less than 10% of the data disk of a is available."
              description: "Delete VMs, images or jobs, or grow the file system."

  - interval: 1m
    input_series:
      - {series: 'blixard_node_disk_full{job="blixard", instance="a"}', values: '1x60'}
      - {series: 'blixard_node_disk_full{job="quiet", instance="c"}', values: '0x60'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardDiskFull
        exp_alerts:
          - exp_labels: {severity: critical, job: blixard, instance: a}
            exp_annotations:
              summary: "a rejects writes because its disk is full."
              description: "Deleting VMs, images and jobs still works."

  - interval: 1m
    input_series:
      - series: 'blixard_node_certificate_expiry_timestamp_seconds{job="blixard", instance="a", certificate="node"}'
        values: '2500000x60'
      - series: 'blixard_node_certificate_expiry_timestamp_seconds{job="quiet", instance="c", certificate="node"}'
        values: '2700000x60'
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, instance: a, certificate: node}
            exp_annotations:
              summary: "The node certificate of a expires within 30 days."
              description: "Renewal has not succeeded. Read the daemon's log."

  - interval: 1m
    input_series:
      - {series: 'blixard_node_clock_offset_seconds{job="blixard", instance="a"}', values: '-2x60'}
      - {series: 'blixard_node_clock_offset_seconds{job="quiet", instance="c"}', values: '0.2x60'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardClockOffset
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, instance: a}
            exp_annotations:
              summary: "The clock of a is over a second from the leader's."
              description: "Check time synchronization on both hosts."

  - interval: 1m
    input_series:
      - {series: 'blixard_node_task_restarts_total{job="blixard", instance="a", task="vm"}', values: '0+1x60'}
      - {series: 'blixard_node_task_restarts_total{job="quiet", instance="c", task="vm"}', values: '0x55 1x4'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardTaskRestarting
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, instance: a, task: vm}
            exp_annotations:
              summary: "The task vm keeps restarting on a."
              description: "The node's status shows the last failure."

  - interval: 1m
    input_series:
      - {series: 'blixard_node_leftovers{job="blixard", instance="a"}', values: '1x60'}
      - {series: 'blixard_node_leftovers{job="quiet", instance="c"}', values: '0x55 1x4'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardLeftovers
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, instance: a}
            exp_annotations:
              summary: "a cannot release host resources."
              description: "The node's status lists them."

  - interval: 1m
    input_series:
      - {series: 'blixard_node_scrape_errors{job="blixard", instance="a"}', values: '1x60'}
      - {series: 'blixard_node_scrape_errors{job="quiet", instance="c"}', values: '0x59 1'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardScrapeIncomplete
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, instance: a}
            exp_annotations:
              summary: "a cannot take some measurements."
              description: "A QEMU process may hang, or the daemon may have run out of descriptors."

  - interval: 1m
    input_series:
      - {series: 'process_open_fds{job="blixard", instance="a"}', values: '900x60'}
      - {series: 'process_open_fds{job="quiet", instance="c"}', values: '700x60'}
      - {series: 'process_max_fds{job="blixard", instance="a"}', values: '1000x60'}
      - {series: 'process_max_fds{job="quiet", instance="c"}', values: '1000x60'}
      - {series: 'blixard_node_info{job="blixard", instance="a"}', values: '1x60'}
      - {series: 'blixard_node_info{job="quiet", instance="c"}', values: '1x60'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardDescriptorsLow
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, instance: a}
            exp_annotations:
              summary: "The daemon on a uses over 80% of its file descriptors."
              description: "Raise LimitNOFILE, or look for a client that keeps files open."

  - interval: 1m
    input_series:
      - {series: 'blixard_cluster_vms{job="blixard", instance="a", state="failed"}', values: '1x60'}
      - {series: 'blixard_cluster_vms{job="blixard", instance="b", state="failed"}', values: '1x60'}
      - {series: 'blixard_cluster_vms{job="quiet", instance="c", state="failed"}', values: '0x60'}
      - {series: 'blixard_cluster_vms{job="blixard", instance="a", state="running"}', values: '5x60'}
      - {series: 'blixard_cluster_vms{job="blixard", instance="b", state="running"}', values: '5x60'}
      - {series: 'blixard_cluster_vms{job="quiet", instance="c", state="running"}', values: '5x60'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardVmsFailed
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard}
            exp_annotations:
              summary: "Some VMs have failed."
              description: "vms/list shows which, and their status shows why."

  - interval: 1m
    input_series:
      - {series: 'blixard_vm_disk_errors_total{job="blixard", instance="a", vm="7"}', values: '0x55 3x4'}
      - {series: 'blixard_vm_disk_errors_total{job="quiet", instance="c", vm="7"}', values: '3x60'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardVmDiskErrors
        exp_alerts:
          - exp_labels: {severity: critical, job: blixard, instance: a, vm: "7"}
            exp_annotations:
              summary: "Disk operations fail in VM 7."
              description: "Check the free space on a."

  - interval: 1m
    input_series:
      - {series: 'blixard_cluster_queue_wait_seconds{job="blixard", instance="a", queue="default"}', values: '0+60x60'}
      - {series: 'blixard_cluster_queue_wait_seconds{job="blixard", instance="b", queue="default"}', values: '0+60x60'}
      - {series: 'blixard_cluster_queue_wait_seconds{job="quiet", instance="c", queue="default"}', values: '0+60x60'}
      - {series: 'blixard_cluster_queue_paused{job="blixard", instance="a", queue="default"}', values: '0x60'}
      - {series: 'blixard_cluster_queue_paused{job="blixard", instance="b", queue="default"}', values: '0x60'}
      - {series: 'blixard_cluster_queue_paused{job="quiet", instance="c", queue="default"}', values: '1x60'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardQueueWaitLong
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, queue: default}
            exp_annotations:
              summary: "A job has waited over 30 minutes in the queue default."
              description: "The job's why file gives the reason."

  - interval: 1m
    input_series:
      - {series: 'blixard_cluster_pool_leased_addresses{job="blixard", instance="a", pool="lab"}', values: '240x60'}
      - {series: 'blixard_cluster_pool_leased_addresses{job="blixard", instance="b", pool="lab"}', values: '240x60'}
      - {series: 'blixard_cluster_pool_leased_addresses{job="quiet", instance="c", pool="lab"}', values: '200x60'}
      - {series: 'blixard_cluster_pool_addresses{job="blixard", instance="a", pool="lab"}', values: '253x60'}
      - {series: 'blixard_cluster_pool_addresses{job="blixard", instance="b", pool="lab"}', values: '253x60'}
      - {series: 'blixard_cluster_pool_addresses{job="quiet", instance="c", pool="lab"}', values: '253x60'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardPoolNearlyFull
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, pool: lab}
            exp_annotations:
              summary: "Over 90% of the addresses of the pool lab are leased."
              description: "Delete VMs, or create another pool."

  - interval: 1m
    input_series:
      - {series: 'blixard_cluster_hook_wait_seconds{job="blixard", instance="a", hook="1"}', values: '0+60x60'}
      - {series: 'blixard_cluster_hook_wait_seconds{job="blixard", instance="b", hook="1"}', values: '0+60x60'}
      - {series: 'blixard_cluster_hook_wait_seconds{job="quiet", instance="c", hook="1"}', values: '0+60x60'}
      - {series: 'blixard_cluster_hook_paused{job="blixard", instance="a", hook="1"}', values: '0x60'}
      - {series: 'blixard_cluster_hook_paused{job="blixard", instance="b", hook="1"}', values: '0x60'}
      - {series: 'blixard_cluster_hook_paused{job="quiet", instance="c", hook="1"}', values: '1x60'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardHookStalled
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, hook: "1"}
            exp_annotations:
              summary: "Hook 1 has a message that is over 15 minutes old."
              description: "Its status shows the last error."

  - interval: 1m
    input_series:
      - series: 'blixard_cluster_hook_dropped_messages_total{job="blixard", instance="a", hook="1"}'
        values: '0x55 9x4'
      - series: 'blixard_cluster_hook_dropped_messages_total{job="blixard", instance="b", hook="1"}'
        values: '0x55 9x4'
      - {series: 'blixard_cluster_hook_dropped_messages_total{job="quiet", instance="c", hook="1"}', values: '9x60'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardHookDropping
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, hook: "1"}
            exp_annotations:
              summary: "Hook 1 has dropped messages."
              description: "Its spool or dead list overflowed, or it was purged."

  - interval: 1m
    input_series:
      - {series: 'blixard_node_health{job="blixard", instance="a", part="memory", health="unhealthy"}', values: '1x60'}
      - series: 'blixard_node_health{job="quiet", instance="c", part="memory", health="unhealthy"}'
        values: '_x57 1x2'
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardNodeUnhealthy
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, instance: a, part: memory, health: unhealthy}
            exp_annotations:
              summary: "The memory of a is unhealthy."
              description: "The node's health file gives the reason."

  - interval: 1m
    input_series:
      - {series: 'blixard_vm_health{job="blixard", instance="a", vm="7", health="unhealthy"}', values: '1x60'}
      - {series: 'blixard_vm_health{job="quiet", instance="c", vm="7", health="unhealthy"}', values: '_x57 1x2'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardVmUnhealthy
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, instance: a, vm: "7", health: unhealthy}
            exp_annotations:
              summary: "VM 7 fails its health checks."
              description: "Its health file gives the reason."

  - interval: 1m
    input_series:
      - {series: 'blixard_vm_health_restarts{job="blixard", instance="a", vm="7"}', values: '3x60'}
      - {series: 'blixard_vm_health_restarts{job="quiet", instance="c", vm="7"}', values: '2x60'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardVmRestartLoop
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, instance: a, vm: "7"}
            exp_annotations:
              summary: "Restarts do not make VM 7 healthy."
              description: "Its health file and console log give the reason."

  - interval: 1m
    input_series:
      - {series: 'blixard_cluster_backup_failed{job="blixard", instance="a", plan="one"}', values: '1x60'}
      - {series: 'blixard_cluster_backup_failed{job="quiet", instance="c", plan="one"}', values: '0x60'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardBackupFailed
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, plan: one}
            exp_annotations:
              summary: "A backup or verification of plan one has failed."
              description: "Its status gives the reason."

  - interval: 1m
    input_series:
      - {series: 'blixard_vm_file_system_full{job="blixard", vm="1", path="/data"}', values: '1x5'}
      - {series: 'blixard_vm_file_system_full{job="blixard", vm="1", path="/"}', values: '0x5'}
    alert_rule_test:
      - eval_time: 5m
        alertname: BlixardVmFileSystemFull
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, vm: "1", path: /data}
            exp_annotations:
              summary: "/data of VM 1 is nearly full."
              description: "The warning in the VM's status says what to grow."

  - interval: 1m
    input_series:
      - {series: 'blixard_cluster_backup_overdue{job="blixard", instance="a", plan="one"}', values: '1x60'}
      - {series: 'blixard_cluster_backup_overdue{job="quiet", instance="c", plan="one"}', values: '0x60'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardBackupOverdue
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, plan: one}
            exp_annotations:
              summary: "The backup of plan one is overdue."
              description: "Check the node that has its directory."

  - interval: 1m
    input_series:
      - {series: 'blixard_cluster_vm_would_lose_seconds{job="blixard", instance="a", vm="1"}', values: '0+60x20'}
      - {series: 'blixard_cluster_vm_max_loss_seconds{job="blixard", instance="a", vm="1"}', values: '300x20'}
      - {series: 'blixard_cluster_vm_unsaved_disks{job="blixard", instance="a", vm="2"}', values: '1x20'}
      - {series: 'blixard_cluster_vm_max_loss_seconds{job="blixard", instance="a", vm="2"}', values: '300x20'}
      - {series: 'blixard_cluster_vm_would_lose_seconds{job="blixard", instance="a", vm="3"}', values: '60x20'}
      - {series: 'blixard_cluster_vm_unsaved_disks{job="blixard", instance="a", vm="3"}', values: '0x20'}
      - {series: 'blixard_cluster_vm_max_loss_seconds{job="blixard", instance="a", vm="3"}', values: '300x20'}
      - {series: 'blixard_cluster_vm_unsaved_disks{job="blixard", instance="a", vm="4"}', values: '1x20'}
    alert_rule_test:
      - eval_time: 20m
        alertname: BlixardVmExceedsMaxLoss
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, vm: "1"}
            exp_annotations:
              summary: "VM 1 would lose more than its max-loss= with its host."
              description: "ha=restore would not recover it. See would-lose in its status, and check its plans."
          - exp_labels: {severity: warning, job: blixard, vm: "2"}
            exp_annotations:
              summary: "VM 2 would lose more than its max-loss= with its host."
              description: "ha=restore would not recover it. See would-lose in its status, and check its plans."

  - interval: 1m
    input_series:
      - {series: 'blixard_cluster_backup_paused{job="blixard", instance="a", plan="one"}', values: '1x1500'}
      - {series: 'blixard_cluster_backup_paused{job="quiet", instance="c", plan="one"}', values: '0x1500'}
    alert_rule_test:
      - eval_time: 25h
        alertname: BlixardBackupPaused
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, plan: one}
            exp_annotations:
              summary: "Plan one has been paused for a day."
              description: "A restore of the cluster pauses every plan."

  - interval: 1m
    input_series:
      - {series: 'blixard_cluster_storage_healthy{job="blixard", instance="a", storage="one"}', values: '0x60'}
      - {series: 'blixard_cluster_storage_healthy{job="quiet", instance="c", storage="one"}', values: '1x60'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardStorageDegraded
        exp_alerts:
          - exp_labels: {severity: critical, job: blixard, storage: one}
            exp_annotations:
              summary: "Storage one is not healthy."
              description: "Its status gives the reason."

  - interval: 1m
    input_series:
      - {series: 'blixard_node_health{instance="a", part="certificate", health="degraded"}', values: '1x60'}
      - {series: 'blixard_node_health{instance="c", part="clock", health="degraded"}', values: '1x60'}
    alert_rule_test:
      - eval_time: 1h
        alertname: BlixardCertificateNotRenewed
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, part: certificate, health: degraded}
            exp_annotations:
              summary: "A certificate that a uses is not being renewed."
              description: "The node's health file says which."

  - interval: 1m
    input_series:
      - {series: 'blixard_cluster_risks{job="blixard", instance="a", name="unverified"}', values: '2x120'}
      - {series: 'blixard_cluster_risks{job="blixard", instance="b", name="unverified"}', values: '2x120'}
      - {series: 'blixard_cluster_risks{job="blixard", instance="a", name="same-host"}', values: '0x120'}
    alert_rule_test:
      - eval_time: 2h
        alertname: BlixardRisk
        exp_alerts:
          - exp_labels: {severity: warning, job: blixard, name: unverified}
            exp_annotations:
              summary: "The risk unverified has been open for an hour."
              description: "blixard risks names the objects and the remedy. Mend it, or accept it."
