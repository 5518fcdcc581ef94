# Alert rules for Prometheus (rule_files). Change the limits to what your jobs need.
groups:
  - name: blixard
    rules:
      - alert: BlixardDown
        expr: up{job="blixard"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "Jobs that run go on, and their results are kept. Look at the service's log."
      - alert: BlixardNoMajority
        expr: blixard_troubles{code="no_majority"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach a majority of its cluster"
          description: "It cannot store or start jobs. `blixard cluster status` names the missing nodes."
      - alert: BlixardStoreFails
        expr: blixard_troubles{code="store_fails"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write to its disk"
          description: "Jobs or their output cannot be stored. `blixard status` names the path and the error."
      - alert: BlixardNoWorker
        expr: sum(blixard_workers{state="online"} or vector(0)) == 0 and sum(blixard_queue_jobs{state="pending"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Jobs wait, and no worker is online"
          description: "Start one with `blixard worker`, or look why the server's own has ended."
      - alert: BlixardJobsWaitLong
        expr: max by (queue) (blixard_oldest_waiting_seconds) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The next job of the queue {{ $labels.queue }} has been due for more than ten minutes"
          description: "`blixard why JOB` says what it waits for: a limit, a pause, or a worker that fits."
      - alert: BlixardTroubles
        # A pending claim is normal for a day after an upgrade, and needs no action.
        expr: sum by (code) (blixard_troubles{code!="blobs_claim_pending"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Jobs, schedules or webhooks need a look ({{ $labels.code }})"
          description: "`blixard status` says which, and what to do."
      - alert: BlixardOutboxStalled
        expr: sum(blixard_troubles{code="outbox_stalled"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "An application's jobs are not leaving its outbox"
          description: "`blixard status` names the app and the cause."
      - alert: BlixardBackupMissing
        # One node's backup covers a cluster. A time in the future comes from a wrong clock, and must not hide a gap.
        expr: min by (job) (abs(time() - blixard_last_backup_timestamp_seconds)) > 26 * 3600
        for: 120m
        labels: {severity: warning}
        annotations:
          summary: "There is no complete backup from the last day"
          description: "Check `journalctl -u blixard-backup`, or the log of the pod's backup container."
      - alert: BlixardCertificateExpires
        expr: blixard_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} has less than a week left"
          description: "Clients and workers cannot connect after it expires."
      - alert: BlixardWorkersDie
        expr: sum(rate(blixard_leases_rescued_total[10m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Workers keep dying while they run jobs"
          description: "Their jobs run again elsewhere, at most `max_lost` times. Often the memory is short."
      - alert: BlixardSlowAnswers
        expr: histogram_quantile(0.95, sum by (le) (rate(blixard_http_request_seconds_bucket{route="submit"}[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One submission in twenty takes more than a second"
          description: "Each one is written to the disk before it is answered: look at the disk first."
      - alert: BlixardMaintenanceFails
        expr: rate(blixard_maintenance_total{what="passes_failed"}[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The maintenance of {{ $labels.instance }} fails"
          description: "Delayed jobs and schedules may be late. The server's log says why."
