# A failure from which the run recovers within minutes raises no alert.
groups:
  - name: torchft-plus
    rules:
      - alert: TorchftPlusRunStandsStill
        expr: torchft_plus_since_commit_seconds > 600 and torchft_plus_running == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job_id }} has committed no step for ten minutes: torchft-plus status shows what it is waiting for."
      - alert: TorchftPlusRunFailed
        expr: torchft_plus_exit_code > 0 unless torchft_plus_stopped == 1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job_id }} has ended with exit status {{ $value }}: torchft-plus report says why."
      - alert: TorchftPlusStateLost
        expr: increase(torchft_plus_state_losses_total[30m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "No group of {{ $labels.job_id }} held the state, and training has resumed from a checkpoint."
      - alert: TorchftPlusReplicasDiffered
        expr: increase(torchft_plus_divergences_total[30m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "The replicas of {{ $labels.job_id }} diverged: the run's summary names the group and the tensor."
      - alert: TorchftPlusLighthouseAway
        expr: up{job="torchft-plus"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer. Without a Lighthouse, the next failure stalls all groups."
      - alert: TorchftPlusGroupAway
        expr: torchft_plus_group_training == 0 and on (instance, job_id) torchft_plus_running == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.replica_id }} of {{ $labels.job_id }} has not contributed for ten minutes."
      - alert: TorchftPlusGroupSlow
        expr: rate(torchft_plus_group_delay_seconds_total[15m]) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "All other groups wait for {{ $labels.replica_id }} for {{ $value | humanizePercentage }} of their time."
      - alert: TorchftPlusHostFailsOften
        expr: increase(torchft_plus_host_failures_total[1h]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "Three or more failures of {{ $labels.job_id }} started on {{ $labels.host }} within an hour."
