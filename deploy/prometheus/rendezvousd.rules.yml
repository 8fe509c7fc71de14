# Alerts for Prometheus. They need `rendezvousd --http` as a target. The thresholds fit a few dozen jobs; change them
# for your cluster. docs/troubleshooting/job-does-not-train.md explains what to do.
# An alert about a job has the labels run_id and token. The part after `or on ()` raises it without them, for a job
# that has no series of its own.
groups:
  - name: rendezvousd
    rules:
      - record: rendezvousd:training:ratio_rate1h
        expr: >-
          sum(rate(rendezvousd_job_time_seconds_total{activity="training"}[1h]))
          / sum(rate(rendezvousd_job_time_seconds_total[1h]))

      - alert: RendezvousdNoLeader
        expr: absent(rendezvousd_leader == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No rendezvousd serves jobs
          description: >-
            Workers train on, but jobs cannot start or recover. `rdzvctl daemon` shows the reason.

      - alert: RendezvousdBackendTrouble
        expr: max(rendezvousd_backend_trouble) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: rendezvousd has trouble with etcd
          description: >-
            Workers train on, but jobs cannot start or recover. `rdzvctl daemon` shows the problem.

      - alert: RendezvousdJobNotServed
        expr: >-
          max by (run_id, token) (rendezvousd_job_state{state="unserved"})
          or on () max(rendezvousd_jobs{state="unserved"}) > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.run_id "A job" }} is not served'
          description: >-
            Its record cannot be read, or the daemon has found a bug. Its workers train on. `rdzvctl jobs` shows the
            reason.

      - alert: RendezvousdJobWaits
        expr: >-
          max by (run_id, token) (rendezvousd_job_wait_seconds) > 300
          or on () max(rendezvousd_longest_wait_seconds) > 300
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.run_id "A job" }} has been waiting for nodes for {{ $value | humanizeDuration }}'
          description: >-
            It fails after the join timeout, 600 s by default. `rdzvctl jobs` shows it, and `rdzvctl why JOB` what it
            waits for.

      - alert: RendezvousdJobFailed
        expr: >-
          max by (run_id, token) (max_over_time(rendezvousd_job_state{state="failed"}[15m]))
          or on () sum(increase(rendezvousd_jobs_ended_total{outcome="failed"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.run_id "A job" }} has failed'
          description: '`rdzvctl jobs --state=failed --since=1h` names the job and its root cause.'

      - alert: RendezvousdJobStalls
        expr: >-
          max by (run_id, token) (rendezvousd_job_alert{kind="stall"})
          or on () sum(increase(rendezvousd_alerts_total{kind="stall"}[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.run_id "A job" }} has stopped making steps'
          description: '`rdzvctl events` names it, and `rdzvctl why JOB` shows where its workers stand.'

      - alert: RendezvousdBadHost
        expr: max(rendezvousd_bad_hosts) > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} hosts are bad'
          description: '`rdzvctl events` names them, with the reason.'

      - alert: RendezvousdJobAtRisk
        expr: >-
          max by (run_id, token) (rendezvousd_job_alert{kind="at-risk"})
          or on () max(rendezvousd_jobs_at_risk) > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.run_id "A job" }} would lose more steps than promised'
          description: '`rdzvctl events` names it, and `rdzvctl status JOB` shows the cost of a failure and the reason.'

      - alert: RendezvousdRoundsBreak
        expr: sum by (cause) (increase(rendezvousd_round_breaks_total{cause!~"growth|operator|restart requested"}[1h])) > 10
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanize }} rounds broke in an hour: {{ $labels.cause }}'
          description: All workers of a job restart each time. `rdzvctl events` names jobs and nodes.

      - alert: RendezvousdNodesLost
        expr: sum(increase(rendezvousd_nodes_lost_total[1h])) > 5
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanize }} nodes were lost in an hour'
          description: Their launchers or hosts died, or the network did. `rdzvctl events` names jobs and nodes.

      - alert: RendezvousdSlow
        expr: >-
          histogram_quantile(0.99, sum by (le, instance) (rate(rendezvousd_event_loop_lag_seconds_bucket[5m]))) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: rendezvousd on {{ $labels.instance }} replies late
          description: >-
            Its host is overloaded, or it serves too many nodes. Nodes may look lost if this becomes longer than a
            heartbeat.
