# Prometheus alert rules for Blixard; see docs/cluster/monitoring.md. The label `job` identifies the cluster.
# Every node reports the blixard_cluster_ series, so rules take their maximum and fire once.
groups:
  - name: blixard
    rules:
      - alert: BlixardUnreachable
        expr: up{job="blixard"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          description: "Check the daemon, its HTTP listener and the token."

      - alert: BlixardNoQuorum
        expr: blixard_node_quorum == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no quorum."
          description: "It rejects writes. Start the missing voters, or repair the network."

      - alert: BlixardQuorumAtRisk
        expr: |
          max by (job) (blixard_cluster_voters_up) < max by (job) (blixard_cluster_voters)
          and
          max by (job) (blixard_cluster_voters_up) <= floor(max by (job) (blixard_cluster_voters) / 2) + 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The loss of one more voter would stop the cluster."
          description: "Start the voters that nodes/list shows as down or lost, or replace them."

      - alert: BlixardNodeDown
        expr: max by (job, node) (blixard_cluster_node_up) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The node {{ $labels.node }} is down or lost."
          description: "Start its daemon, or remove the node."

      - alert: BlixardFrequentElections
        expr: max by (job) (changes(blixard_node_raft_term[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "The cluster keeps electing leaders."
          description: "Check the voters' disks, load and network."

      - alert: BlixardSlowCommits
        expr: histogram_quantile(0.99, rate(blixard_node_commit_duration_seconds_bucket[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Over 1% of the commits through {{ $labels.instance }} take more than a second."
          description: "Check the voters' disks and the network."

      - alert: BlixardCommitsFailing
        expr: rate(blixard_node_commit_failures_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Writes through {{ $labels.instance }} keep failing."
          description: "Read its status and the daemon's log."

      - alert: BlixardDiskLow
        expr: blixard_node_disk_available_bytes / blixard_node_disk_size_bytes < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Less than 10% of the data disk of {{ $labels.instance }} is available."
          description: "Delete VMs, images or jobs, or grow the file system."

      - alert: BlixardDiskFull
        expr: blixard_node_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects writes because its disk is full."
          description: "Deleting VMs, images and jobs still works."

      - alert: BlixardCertificateExpiring
        expr: blixard_node_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within 30 days."
          description: "Renewal has not succeeded. Read the daemon's log."

      - alert: BlixardClockOffset
        expr: abs(blixard_node_clock_offset_seconds) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is over a second from the leader's."
          description: "Check time synchronization on both hosts."

      - alert: BlixardTaskRestarting
        expr: increase(blixard_node_task_restarts_total[15m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "The task {{ $labels.task }} keeps restarting on {{ $labels.instance }}."
          description: "The node's status shows the last failure."

      - alert: BlixardLeftovers
        expr: blixard_node_leftovers > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot release host resources."
          description: "The node's status lists them."

      - alert: BlixardScrapeIncomplete
        expr: blixard_node_scrape_errors > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot take some measurements."
          description: "A QEMU process may hang, or the daemon may have run out of descriptors."

      - alert: BlixardDescriptorsLow
        expr: process_open_fds / process_max_fds > 0.8 and on (job, instance) blixard_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The daemon on {{ $labels.instance }} uses over 80% of its file descriptors."
          description: "Raise LimitNOFILE, or look for a client that keeps files open."

      - alert: BlixardVmsFailed
        expr: max by (job) (blixard_cluster_vms{state="failed"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Some VMs have failed."
          description: "vms/list shows which, and their status shows why."

      - alert: BlixardVmDiskErrors
        expr: increase(blixard_vm_disk_errors_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "Disk operations fail in VM {{ $labels.vm }}."
          description: "Check the free space on {{ $labels.instance }}."

      - alert: BlixardQueueWaitLong
        expr: |
          max by (job, queue) (blixard_cluster_queue_wait_seconds) > 1800
          unless
          max by (job, queue) (blixard_cluster_queue_paused) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A job has waited over 30 minutes in the queue {{ $labels.queue }}."
          description: "The job's why file gives the reason."

      - alert: BlixardPoolNearlyFull
        expr: |
          max by (job, pool) (blixard_cluster_pool_leased_addresses)
          / max by (job, pool) (blixard_cluster_pool_addresses) > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Over 90% of the addresses of the pool {{ $labels.pool }} are leased."
          description: "Delete VMs, or create another pool."

      - alert: BlixardHookStalled
        expr: |
          max by (job, hook) (blixard_cluster_hook_wait_seconds) > 900
          unless
          max by (job, hook) (blixard_cluster_hook_paused) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Hook {{ $labels.hook }} has a message that is over 15 minutes old."
          description: "Its status shows the last error."

      - alert: BlixardHookDropping
        expr: max by (job, hook) (increase(blixard_cluster_hook_dropped_messages_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Hook {{ $labels.hook }} has dropped messages."
          description: "Its spool or dead list overflowed, or it was purged."

      - alert: BlixardNodeUnhealthy
        expr: blixard_node_health{health="unhealthy"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.part }} of {{ $labels.instance }} is unhealthy."
          description: "The node's health file gives the reason."

      - alert: BlixardVmUnhealthy
        expr: blixard_vm_health{health="unhealthy"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "VM {{ $labels.vm }} fails its health checks."
          description: "Its health file gives the reason."

      - alert: BlixardVmRestartLoop
        expr: blixard_vm_health_restarts >= 3
        labels: {severity: warning}
        annotations:
          summary: "Restarts do not make VM {{ $labels.vm }} healthy."
          description: "Its health file and console log give the reason."

      - alert: BlixardBackupFailed
        expr: max by (job, plan) (blixard_cluster_backup_failed) == 1
        labels: {severity: warning}
        annotations:
          summary: "A backup or verification of plan {{ $labels.plan }} has failed."
          description: "Its status gives the reason."

      - alert: BlixardVmFileSystemFull
        expr: blixard_vm_file_system_full == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.path }} of VM {{ $labels.vm }} is nearly full."
          description: "The warning in the VM's status says what to grow."

      - alert: BlixardBackupOverdue
        expr: max by (job, plan) (blixard_cluster_backup_overdue) == 1
        labels: {severity: warning}
        annotations:
          summary: "The backup of plan {{ $labels.plan }} is overdue."
          description: "Check the node that has its directory."

      - alert: BlixardVmExceedsMaxLoss
        expr: >-
          max by (job, vm) (blixard_cluster_vm_would_lose_seconds > blixard_cluster_vm_max_loss_seconds)
          or max by (job, vm) (blixard_cluster_vm_unsaved_disks > 0 and blixard_cluster_vm_max_loss_seconds)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "VM {{ $labels.vm }} would lose more than its max-loss= with its host."
          description: "ha=restore would not recover it. See would-lose in its status, and check its plans."

      - alert: BlixardBackupPaused
        expr: max by (job, plan) (blixard_cluster_backup_paused) == 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "Plan {{ $labels.plan }} has been paused for a day."
          description: "A restore of the cluster pauses every plan."

      - alert: BlixardStorageDegraded
        expr: min by (job, storage) (blixard_cluster_storage_healthy) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Storage {{ $labels.storage }} is not healthy."
          description: "Its status gives the reason."

      - alert: BlixardCertificateNotRenewed
        expr: blixard_node_health{part="certificate", health="degraded"}
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "A certificate that {{ $labels.instance }} uses is not being renewed."
          description: "The node's health file says which."

      - alert: BlixardRisk
        expr: max by (job, name) (blixard_cluster_risks) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The risk {{ $labels.name }} has been open for an hour."
          description: "blixard risks names the objects and the remedy. Mend it, or accept it."
