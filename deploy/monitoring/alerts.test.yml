# For `promtool test rules`.
rule_files: [alerts.yml]
tests:
  - name: a mesh below each threshold raises no alert
    interval: 1m
    input_series:
      - {series: 'up{job="embermesh"}', values: 1+0x30}
      - {series: 'embermesh_peers{job="embermesh",instance="a"}', values: 1+0x30}
      - {series: 'embermesh_peers{job="embermesh",instance="b"}', values: 1+0x30}
      - {series: 'embermesh_ailments{node="a",cause="starved"}', values: 0+0x28 1+0x1}
      - {series: 'embermesh_action_calls_total{outcome="succeeded"}', values: 0+950x30}
      - {series: 'embermesh_action_calls_total{outcome="failed"}', values: 0+45x30}
      - {series: 'embermesh_action_calls_total{outcome="refused"}', values: 0+5x30}
      - {series: 'embermesh_queue_wait_seconds_bucket{le="1"}', values: 0+95x30}
      - {series: 'embermesh_queue_wait_seconds_bucket{le="5"}', values: 0+100x30}
      - {series: 'embermesh_queue_wait_seconds_bucket{le="+Inf"}', values: 0+100x30}
      - {series: 'embermesh_cold_start_reasons_total{reason="evicted"}', values: 0+20x30}
      - {series: 'embermesh_activations_total{served="indeterminate"}', values: 3+0x30}
      - {series: 'embermesh_disputed_activations', values: 0+0x27 1+0x3}
      - {series: 'embermesh_schedules', values: 2+0x30}
      - {series: 'embermesh_schedules_here', values: 2+0x30}
      - {series: 'embermesh_service_down', values: 0+0x30}
      - {series: 'embermesh_service_down{action="restarting"}', values: _x30 1}
      - {series: 'embermesh_volumes_uncopied', values: 0+0x30}
      - {series: 'embermesh_volumes_nearly_full', values: 0+0x30}
      - {series: 'embermesh_records_dropped_total', values: 3+0x30}
      - {series: 'embermesh_incidents', values: 0+0x30}
      - {series: 'embermesh_tls_problems', values: 0+0x30}
      - {series: 'embermesh_certificate_expiry_timestamp_seconds{instance="open"}', values: 0+0x30}
      - {series: 'embermesh_certificate_expiry_timestamp_seconds', values: 6000000+0x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: []
  - name: a mesh above each threshold raises each alert once
    interval: 1m
    input_series:
      - {series: 'up{job="embermesh"}', values: 0+0x30}
      - {series: 'embermesh_peers{job="embermesh",instance="a"}', values: 0+0x30}
      - {series: 'embermesh_peers{job="embermesh",instance="b"}', values: 1+0x30}
      - {series: 'embermesh_ailments{node="a",cause="starved",instance="a"}', values: 1+0x30}
      - {series: 'embermesh_ailments{node="a",cause="starved",instance="b"}', values: 1+0x30}
      - {series: 'embermesh_action_calls_total{outcome="succeeded"}', values: 0+920x30}
      - {series: 'embermesh_action_calls_total{outcome="failed"}', values: 0+60x30}
      - {series: 'embermesh_action_calls_total{outcome="refused"}', values: 0+20x30}
      - {series: 'embermesh_queue_wait_seconds_bucket{le="1"}', values: 0+85x30}
      - {series: 'embermesh_queue_wait_seconds_bucket{le="5"}', values: 0+100x30}
      - {series: 'embermesh_queue_wait_seconds_bucket{le="+Inf"}', values: 0+100x30}
      - {series: 'embermesh_cold_start_reasons_total{reason="evicted"}', values: 0+40x30}
      - {series: 'embermesh_activations_total{served="indeterminate"}', values: 0+1x30}
      - {series: 'embermesh_disputed_activations', values: 1+0x30}
      - {series: 'embermesh_schedules', values: 2+0x30}
      - {series: 'embermesh_schedules_here', values: 1+0x30}
      - {series: 'embermesh_service_down{action="db",instance="a"}', values: 1+0x30}
      - {series: 'embermesh_service_down{action="db",instance="b"}', values: 1+0x30}
      - {series: 'embermesh_volumes_uncopied', values: 1+0x30}
      - {series: 'embermesh_volumes_nearly_full', values: 1+0x30}
      - {series: 'embermesh_records_dropped_total', values: 0+1x30}
      - {series: 'embermesh_incidents', values: 1+0x30}
      - {series: 'embermesh_tls_problems', values: 1+0x30}
      - {series: 'embermesh_certificate_expiry_timestamp_seconds{instance="open"}', values: 0+0x30}
      - {series: 'embermesh_certificate_expiry_timestamp_seconds', values: 5000000+0x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="EmbermeshNodeDown"}', value: 1}
          - {labels: '{alertname="EmbermeshPeersMissing"}', value: 1}
          - {labels: '{alertname="EmbermeshNodeAils"}', value: 1}
          - {labels: '{alertname="EmbermeshServiceDown"}', value: 1}
          - {labels: '{alertname="EmbermeshActionFails"}', value: 1}
          - {labels: '{alertname="EmbermeshCallsRefused"}', value: 1}
          - {labels: '{alertname="EmbermeshCallsWait"}', value: 1}
          - {labels: '{alertname="EmbermeshPoolThrashes"}', value: 1}
          - {labels: '{alertname="EmbermeshOutcomesUnknown"}', value: 1}
          - {labels: '{alertname="EmbermeshActivationsDisputed"}', value: 1}
          - {labels: '{alertname="EmbermeshSchedulesStopped"}', value: 1}
          - {labels: '{alertname="EmbermeshVolumeUncopied"}', value: 1}
          - {labels: '{alertname="EmbermeshVolumeNearlyFull"}', value: 1}
          - {labels: '{alertname="EmbermeshRecordsDropped"}', value: 1}
          - {labels: '{alertname="EmbermeshIncident"}', value: 1}
          - {labels: '{alertname="EmbermeshCertificateExpires"}', value: 1}
          - {labels: '{alertname="EmbermeshTlsProblem"}', value: 1}
  - name: the alert for a service that is down names its copy and the command
    interval: 1m
    input_series:
      - {series: 'embermesh_service_down{namespace="shop",action="db",node="n1",cause="volume",copy="n2",copy_as_of="2027-01-09 12:00:00 UTC"}', values: 1+0x5}
    alert_rule_test:
      - alertname: EmbermeshServiceDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: shop, action: db, node: n1, cause: volume, copy: n2, copy_as_of: '2027-01-09 12:00:00 UTC'}
            exp_annotations:
              summary: >-
                shop/db is down, because n1 is away. Start that node, or run `embermesh volume recover db --namespace shop`.
                The copy on n2 has the writes up to 2027-01-09 12:00:00 UTC.
