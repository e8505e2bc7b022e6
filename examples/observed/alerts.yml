# Prometheus alert rules. No message is lost while an alert fires, but an operator must act: see `inbox status`.
# Every process of a job reports the same backlogs and table counts, so the rules aggregate them with `max`.
groups:
  - name: inbox
    rules:
      # This covers every message that stays unfinished for longer than `behind_threshold`, whatever the cause.
      - alert: InboxNeedsAttention
        expr: max by (job) (inbox_needs_attention) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The inbox of {{ $labels.job }} needs attention. Run `inbox status`."

      - alert: InboxDeadLetters
        expr: max by (job) (inbox_dead_letters) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} messages were dead-lettered. Run `inbox dead-letters list`."

      - alert: InboxConsumerStopped
        expr: max by (job, messaging_consumer_group_name) (inbox_consumer_stopped) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.messaging_consumer_group_name }} is paused, is failing on every message, or has an open circuit breaker. Run `inbox status`."

      # The inbox has already waited for a minute. Its `behind_threshold` setting is the limit.
      - alert: InboxConsumerBehind
        expr: max by (job, messaging_consumer_group_name) (inbox_consumer_behind) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.messaging_consumer_group_name }} is behind. Run `inbox consumers show {{ $labels.messaging_consumer_group_name }}`."

      # An unknown backlog is NaN, which `>= 0` filters out.
      - alert: InboxBacklogUnknown
        expr: >
          count by (job, messaging_consumer_group_name) (inbox_consumer_backlog)
          unless count by (job, messaging_consumer_group_name) (inbox_consumer_backlog >= 0)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The backlog of {{ $labels.messaging_consumer_group_name }} is unknown, so it may be behind. Run `inbox status`."

      - alert: InboxCutOff
        expr: max by (job, messaging_destination_name) (inbox_source_up) == 0 or max by (job) (inbox_database_up) == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "No process can reach the database or the source {{ $labels.messaging_destination_name }}."

      # Such a process cannot report, so `inbox status` sees only that it is silent.
      - alert: InboxProcessCutOff
        expr: inbox_database_up == 0 and on (job) max by (job) (inbox_database_up) == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot use the database, and holds its deliveries. Stopping it gives them to the others."

      # The short window notices a busy sender quickly. The long one is for a sender whose requests are further apart
      # than the short window, which would reset `for` after each of them. A process's counter appears with its first
      # rejection, so `increase` sees only the later ones.
      # A stranger's requests are rejected too, so lengthen the windows if the real sender can be quiet for that long.
      - alert: InboxWebhookRejectsAll
        expr: >
          sum by (job, messaging_destination_name) (increase(inbox_source_rejected_total[10m])) > 0
          unless sum by (job, messaging_destination_name) (increase(messaging_client_consumed_messages_total[10m])) > 0
          or
          sum by (job, messaging_destination_name) (increase(inbox_source_rejected_total[6h])) > 0
          unless sum by (job, messaging_destination_name) (increase(messaging_client_consumed_messages_total[6h])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The webhook {{ $labels.messaging_destination_name }} rejects requests and accepts none. Check its secret."

      # This compares with an hour ago, so it resolves after an hour, even if the service is still gone.
      - alert: InboxGone
        expr: max by (job) (inbox_database_up offset 1h) unless max by (job) (inbox_database_up)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "No process of {{ $labels.job }} is running."

      # Keep the limit at or above twice the purge interval.
      - alert: InboxTablesGrow
        expr: max by (job, db_collection_name) (inbox_table_purge_lag_seconds) > 3600
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The purge of {{ $labels.db_collection_name }} is {{ $value | humanizeDuration }} behind. Run `inbox size`."

      # Duplicates are skipped, but many of them suggest a producer that keeps retrying, lost acks, or a rewind.
      # Set the share above your usual one. The minimum count keeps a quiet consumer's few duplicates from firing it.
      - alert: InboxManyDuplicates
        expr: >
          sum by (job, messaging_consumer_group_name) (increase(inbox_outcomes_total{outcome="duplicate"}[15m]))
          / sum by (job, messaging_consumer_group_name) (increase(inbox_outcomes_total{outcome=~"processed|duplicate"}[15m]))
          > 0.1
          and sum by (job, messaging_consumer_group_name) (increase(inbox_outcomes_total{outcome="duplicate"}[15m])) > 10
        for: 20m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the messages of {{ $labels.messaging_consumer_group_name }} are duplicates. Check its producer and its broker for retries."

      - alert: InboxDuplicatesNearRetention
        expr: >
          sum by (job, messaging_consumer_group_name) (increase(inbox_duplicate_retention_used_count[1h]))
          - sum by (job, messaging_consumer_group_name) (increase(inbox_duplicate_retention_used_bucket{le="0.75"}[1h]))
          > 0.5
        labels: { severity: critical }
        annotations:
          summary: "Duplicates are arriving after 75% of the retention period. Increase it before one runs twice."

      - alert: InboxRelayBehind
        expr: max by (job) (inbox_outbox_lag_seconds) > 60 or max by (job) (inbox_outbox_messages{state="dead"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The outbox relay is behind, or some messages could not be published. Run `inbox outbox list`."
