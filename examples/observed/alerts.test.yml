# Run with `promtool test rules alerts.test.yml`.
rule_files: [alerts.yml]
tests:
  # The consumer is healthy, falls behind, recovers, loses its count, and gets it back. Instance `a` never has a count.
  - interval: 4m
    input_series:
      - series: inbox_consumer_behind{job="shop", instance="a", messaging_consumer_group_name="billing"}
        values: NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN
      - series: inbox_consumer_behind{job="shop", instance="b", messaging_consumer_group_name="billing"}
        values: 0 1 1 0 NaN NaN NaN NaN NaN 0
      - series: inbox_consumer_backlog{job="shop", instance="a", messaging_consumer_group_name="billing"}
        values: NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN
      - series: inbox_consumer_backlog{job="shop", instance="b", messaging_consumer_group_name="billing"}
        values: 50 20000 19000 0 NaN NaN NaN NaN NaN 0
    alert_rule_test:
      - alertname: InboxConsumerBehind
        eval_time: 8m
        exp_alerts:
          - exp_labels: { job: shop, messaging_consumer_group_name: billing, severity: critical }
            exp_annotations: { summary: "billing is behind. Run `inbox consumers show billing`." }
      - { alertname: InboxConsumerBehind, eval_time: 3m, exp_alerts: [] }
      - { alertname: InboxConsumerBehind, eval_time: 12m, exp_alerts: [] }
      - { alertname: InboxConsumerBehind, eval_time: 32m, exp_alerts: [] }
      - alertname: InboxBacklogUnknown
        eval_time: 32m
        exp_alerts:
          - exp_labels: { job: shop, messaging_consumer_group_name: billing, severity: warning }
            exp_annotations: { summary: "The backlog of billing is unknown, so it may be behind. Run `inbox status`." }
      - { alertname: InboxBacklogUnknown, eval_time: 20m, exp_alerts: [] }
      - { alertname: InboxBacklogUnknown, eval_time: 36m, exp_alerts: [] }
    promql_expr_test:
      - expr: &autoscaler max(inbox_consumer_backlog{job="shop", messaging_consumer_group_name="billing"} >= 0)
        eval_time: 4m
        exp_samples: [{ labels: "{}", value: 20000 }]
      - { expr: *autoscaler, eval_time: 12m, exp_samples: [{ labels: "{}", value: 0 }] }
      - { expr: *autoscaler, eval_time: 16m, exp_samples: [] }

  # One of two instances loses the database.
  - interval: 4m
    input_series:
      - { series: 'inbox_database_up{job="shop", instance="a"}', values: 1 1 1 1 }
      - { series: 'inbox_database_up{job="shop", instance="b"}', values: 1 0 0 0 }
    alert_rule_test:
      - { alertname: InboxProcessCutOff, eval_time: 3m, exp_alerts: [] }
      - alertname: InboxProcessCutOff
        eval_time: 10m
        exp_alerts:
          - exp_labels: { job: shop, instance: b, severity: critical }
            exp_annotations:
              summary: "b cannot use the database, and holds its deliveries. Stopping it gives them to the others."

  # Both webhooks reject requests, but `shop` also accepts some.
  - interval: 1m
    input_series:
      - { series: 'inbox_source_rejected_total{job="shop", messaging_destination_name="bank"}', values: 0+1x30 }
      - { series: 'inbox_source_rejected_total{job="shop", messaging_destination_name="shop"}', values: 0+1x30 }
      - { series: 'messaging_client_consumed_messages_total{job="shop", messaging_destination_name="bank"}', values: 7x30 }
      - { series: 'messaging_client_consumed_messages_total{job="shop", messaging_destination_name="shop"}', values: 0+1x30 }
    alert_rule_test:
      - alertname: InboxWebhookRejectsAll
        eval_time: 20m
        exp_alerts:
          - exp_labels: { job: shop, messaging_destination_name: bank, severity: warning }
            exp_annotations: { summary: "The webhook bank rejects requests and accepts none. Check its secret." }

  # Quiet senders: `bank` rejects a request every 11 minutes, and `mail` every 3 hours.
  # `shop` rejects a stranger's request every 11 minutes, but accepts one every 3 hours.
  - interval: 1m
    input_series:
      - { series: 'inbox_source_rejected_total{job="shop", messaging_destination_name="bank"}', values: &often 1x10 2x10 3x10 4x10 5x10 6x10 7x180 }
      - { series: 'inbox_source_rejected_total{job="shop", messaging_destination_name="mail"}', values: 1x179 2x66 }
      - { series: 'inbox_source_rejected_total{job="shop", messaging_destination_name="shop"}', values: *often }
      - { series: 'messaging_client_consumed_messages_total{job="shop", messaging_destination_name="bank"}', values: 7x246 }
      - { series: 'messaging_client_consumed_messages_total{job="shop", messaging_destination_name="mail"}', values: 7x246 }
      - { series: 'messaging_client_consumed_messages_total{job="shop", messaging_destination_name="shop"}', values: 7x4 8x179 9x61 }
    alert_rule_test:
      - alertname: InboxWebhookRejectsAll
        eval_time: 60m
        exp_alerts:
          - &bank
            exp_labels: { job: shop, messaging_destination_name: bank, severity: warning }
            exp_annotations: { summary: "The webhook bank rejects requests and accepts none. Check its secret." }
      - alertname: InboxWebhookRejectsAll
        eval_time: 200m
        exp_alerts:
          - *bank
          - exp_labels: { job: shop, messaging_destination_name: mail, severity: warning }
            exp_annotations: { summary: "The webhook mail rejects requests and accepts none. Check its secret." }

  # A busy webhook's secret is rotated after an hour. The alert does not wait until those requests are six hours old.
  - interval: 1m
    input_series:
      - { series: 'inbox_source_rejected_total{job="shop", messaging_destination_name="bank"}', values: _x60 1+1x30 }
      - { series: 'messaging_client_consumed_messages_total{job="shop", messaging_destination_name="bank"}', values: 0+1x59 59x30 }
    alert_rule_test:
      - { alertname: InboxWebhookRejectsAll, eval_time: 90m, exp_alerts: [*bank] }

  # A quarter of the messages of `billing` are duplicates. `audit` has a small share, `mail` has few messages, and
  # `stock` has one burst.
  - interval: 1m
    input_series:
      - { series: 'inbox_outcomes_total{job="shop", messaging_consumer_group_name="billing", outcome="processed"}', values: 0+30x60 }
      - { series: 'inbox_outcomes_total{job="shop", messaging_consumer_group_name="billing", outcome="duplicate"}', values: 0+10x60 }
      - { series: 'inbox_outcomes_total{job="shop", messaging_consumer_group_name="audit", outcome="processed"}', values: 0+100x60 }
      - { series: 'inbox_outcomes_total{job="shop", messaging_consumer_group_name="audit", outcome="duplicate"}', values: 0+5x60 }
      - { series: 'inbox_outcomes_total{job="shop", messaging_consumer_group_name="mail", outcome="processed"}', values: 0x60 }
      - { series: 'inbox_outcomes_total{job="shop", messaging_consumer_group_name="mail", outcome="duplicate"}', values: 0x14 1x14 2x14 3x15 }
      - { series: 'inbox_outcomes_total{job="shop", messaging_consumer_group_name="stock", outcome="processed"}', values: 0+30x60 }
      - { series: 'inbox_outcomes_total{job="shop", messaging_consumer_group_name="stock", outcome="duplicate"}', values: 0x19 500x40 }
    alert_rule_test:
      - { alertname: InboxManyDuplicates, eval_time: 15m, exp_alerts: [] }
      - alertname: InboxManyDuplicates
        eval_time: 30m
        exp_alerts: &duplicates
          - exp_labels: { job: shop, messaging_consumer_group_name: billing, severity: warning }
            exp_annotations:
              summary: "25% of the messages of billing are duplicates. Check its producer and its broker for retries."
      - { alertname: InboxManyDuplicates, eval_time: 41m, exp_alerts: *duplicates }

  # A single old duplicate is enough, after many recent ones.
  - interval: 1m
    input_series:
      - { series: 'inbox_duplicate_retention_used_count{job="shop", messaging_consumer_group_name="billing"}', values: 0+1x9 10x10 }
      - { series: 'inbox_duplicate_retention_used_bucket{job="shop", messaging_consumer_group_name="billing", le="0.75"}', values: 0+1x9 9x10 }
    alert_rule_test:
      - { alertname: InboxDuplicatesNearRetention, eval_time: 9m, exp_alerts: [] }
      - alertname: InboxDuplicatesNearRetention
        eval_time: 12m
        exp_alerts:
          - exp_labels: { job: shop, messaging_consumer_group_name: billing, severity: critical }
            exp_annotations: { summary: "Duplicates are arriving after 75% of the retention period. Increase it before one runs twice." }
