# Prometheus rules for one mesh, whose nodes the job `embermesh` scrapes.
groups:
  - name: embermesh
    rules:
      - alert: EmbermeshNodeDown
        expr: up{job="embermesh"} < 1
        for: 2m
        labels: {severity: critical}
        annotations: {summary: '{{ $labels.instance }} does not answer. Run `embermesh doctor` there.'}
      - alert: EmbermeshPeersMissing
        expr: count by (job) (embermesh_peers) - min by (job) (embermesh_peers) > 1
        for: 2m
        labels: {severity: critical}
        annotations: {summary: 'Running nodes do not see each other. Compare their `embermesh members`.'}
      - alert: EmbermeshNodeAils
        expr: max by (job, node, cause) (embermesh_ailments) > 0
        for: 2m
        labels: {severity: critical}
        annotations: {summary: '{{ $labels.node }} is not well: {{ $labels.cause }}. `embermesh members` tells the mend.'}
      - alert: EmbermeshServiceDown
        expr: max by (job, namespace, action, node, cause, copy, copy_as_of) (embermesh_service_down) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $labels.namespace }}/{{ $labels.action }} is down, because {{ $labels.node }} is away. Start that node, or
            {{ if eq $labels.cause "pin" }}deploy the service with `--require node=OTHER`.
            {{- else if $labels.copy }}run `embermesh volume recover {{ $labels.action }} --namespace {{ $labels.namespace }}`.
            The copy on {{ $labels.copy }} has the writes up to {{ or $labels.copy_as_of "an unknown time" }}.
            {{- else }}see `embermesh restore --service`, since no copy of its volume was found.{{ end }}
      - alert: EmbermeshActionFails
        expr: sum by (namespace, action) (rate(embermesh_action_calls_total{outcome="failed"}[5m])) / sum by (namespace, action) (rate(embermesh_action_calls_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations: {summary: 'Over 5 % of the calls of {{ $labels.namespace }}/{{ $labels.action }} fail. See `embermesh activation list --failed`.'}
      - alert: EmbermeshCallsRefused
        expr: sum by (namespace, action) (rate(embermesh_action_calls_total{outcome="refused"}[5m])) / sum by (namespace, action) (rate(embermesh_action_calls_total[5m])) > 0.01
        for: 10m
        labels: {severity: warning}
        annotations: {summary: 'Calls of {{ $labels.namespace }}/{{ $labels.action }} are refused. Its page says why.'}
      - alert: EmbermeshCallsWait
        expr: histogram_quantile(0.9, rate(embermesh_queue_wait_seconds_bucket[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: 'A tenth of the calls at {{ $labels.instance }} wait over a second. Add memory or concurrency.'}
      - alert: EmbermeshPoolThrashes
        expr: rate(embermesh_cold_start_reasons_total{reason="evicted"}[5m]) > 0.5
        for: 15m
        labels: {severity: warning}
        annotations: {summary: '{{ $labels.instance }} keeps starting containers that were evicted. Add memory.'}
      - alert: EmbermeshOutcomesUnknown
        expr: increase(embermesh_activations_total{served="indeterminate"}[10m]) > 0
        labels: {severity: warning}
        annotations: {summary: 'Calls at {{ $labels.instance }} may or may not have run.'}
      - alert: EmbermeshActivationsDisputed
        expr: embermesh_disputed_activations > 0
        for: 5m
        labels: {severity: critical}
        annotations: {summary: '{{ $labels.instance }} reaches no voter, so accepted calls wait.'}
      - alert: EmbermeshSchedulesStopped
        expr: max by (job) (embermesh_schedules) - sum by (job) (embermesh_schedules_here) > 0
        for: 2m
        labels: {severity: critical}
        annotations: {summary: 'No node fires some schedules. Run `embermesh doctor`.'}
      - alert: EmbermeshVolumeUncopied
        expr: embermesh_volumes_uncopied > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: 'A volume of {{ $labels.instance }} has no recent copy. Run `embermesh doctor` there.'}
      - alert: EmbermeshVolumeNearlyFull
        expr: embermesh_volumes_nearly_full > 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: 'A volume of {{ $labels.instance }} is nearly full, and its service will stop. Run `embermesh doctor` there.'}
      - alert: EmbermeshRecordsDropped
        expr: increase(embermesh_records_dropped_total[10m]) > 0
        labels: {severity: warning}
        annotations: {summary: 'The disk of {{ $labels.instance }} does not keep up with records.'}
      - alert: EmbermeshIncident
        expr: embermesh_incidents > 0
        labels: {severity: warning}
        annotations: {summary: '{{ $labels.instance }} reports an incident. Run `embermesh doctor`.'}
      - alert: EmbermeshCertificateExpires
        expr: (embermesh_certificate_expiry_timestamp_seconds > 0) - time() < 60 * 86400
        labels: {severity: warning}
        annotations: {summary: 'No issuer renews the certificate of {{ $labels.instance }}.'}
      - alert: EmbermeshTlsProblem
        expr: embermesh_tls_problems > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: 'A certificate that {{ $labels.instance }} serves expires soon, or is missing. Run `embermesh doctor` there.'}
