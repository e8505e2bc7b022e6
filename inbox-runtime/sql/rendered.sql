-- The statements that `src/db` assembles from fragments, as PostgreSQL gets them for a consumer named `billing`.
-- A test writes this file, and the library does not read it. See README.md.
--
-- In the purge, $1 is the consumer, $2 its retention in seconds, $3 and $5 the time and offset at which the batch
-- starts, $4 the cutoff in microseconds since 1970, and $6 the size of the batch.

-- `select_lanes` polls for due messages.
SELECT lanes.*,
    CASE WHEN first_at <= polled_at
        THEN (
            SELECT CASE WHEN next_attempt_at < statement_timestamp() + 86400000000 * interval '1 microsecond'
                THEN COALESCE(
                    CASE WHEN next_attempt_at > '1970-01-02'
                        THEN (extract(epoch FROM next_attempt_at) * 1000000)::bigint END,
                        0
                ) END
            FROM "public"."inbox_messages"
            WHERE status = 'pending'
                AND consumer_name = lanes.lane
                AND is_retry = lanes.retries
                AND next_attempt_at > statement_timestamp()
            ORDER BY next_attempt_at LIMIT 1
        ) END AS next_at,
    (
        SELECT 1
        FROM "public"."inbox_messages"
        WHERE status IN ('processing', 'done', 'dead')
            AND claimed_at IS NOT NULL
            AND (
                next_attempt_at <= statement_timestamp()
                    OR claimed_at > statement_timestamp() + 60000000 * interval '1 microsecond'
            )
        ORDER BY claimed_at LIMIT 1
    ) AS has_stale,
    (SELECT max(revision) FROM "public"."inbox_builds") AS builds,
    (SELECT 1 FROM "public"."inbox_messages" WHERE FALSE FOR UPDATE) AS unused
FROM (
    SELECT kinds.polled_at,
        recorded.consumer_name AS lane,
        kinds.retries,
        recorded.standbys,
        (extract(epoch FROM recorded.breaker_closed_at) * 1000000)::bigint AS closed_at,
        CASE WHEN recorded.paused_at IS NULL THEN 0 ELSE 1 END AS is_paused,
        (
            SELECT CASE WHEN next_attempt_at < statement_timestamp() + 86400000000 * interval '1 microsecond'
                THEN COALESCE(
                    CASE WHEN next_attempt_at > '1970-01-02'
                        THEN (extract(epoch FROM next_attempt_at) * 1000000)::bigint END,
                        0
                ) END
            FROM "public"."inbox_messages"
            WHERE status = 'pending'
                AND consumer_name = recorded.consumer_name
                AND is_retry = kinds.retries
                AND TRUE
                AND (
                    next_attempt_at > statement_timestamp()
                        OR next_attempt_at <= statement_timestamp()
                            AND COALESCE(
                                (
                                    (consumer_name || E'\x1f' || source) IN (E'billing\x1forders')
                                        OR (
                                            consumer_name || E'\x1f' || source || E'\x1f' || message_type
                                        ) IN (E'billing\x1fpayments\x1fPaid')
                                        OR recipients IS NOT NULL
                                )
                                    AND (
                                        message_id IS NOT NULL
                                            OR (consumer_name || E'\x1f' || source) IN (E'billing\x1forders')
                                    ),
                                    FALSE
                            )
                )
            ORDER BY next_attempt_at LIMIT 1
        ) AS first_at
    FROM (
        SELECT (extract(epoch FROM statement_timestamp()) * 1000000)::bigint AS polled_at, 0 AS retries
        UNION ALL
        SELECT (extract(epoch FROM statement_timestamp()) * 1000000)::bigint, 1
    ) AS kinds
    LEFT JOIN "public"."inbox_consumers" AS recorded ON recorded.consumer_name IN ('billing') LIMIT 2
) AS lanes;

-- `select_work` polls the outbox.
SELECT (
    SELECT id
    FROM "public"."inbox_outbox"
    WHERE status BETWEEN 'pending' AND 'pending!' AND status <> 'sent'
    ORDER BY status, id LIMIT 1
) AS first_pending,
    (
        SELECT COALESCE(
            CASE WHEN next_attempt_at > '1970-01-02' THEN (extract(epoch FROM next_attempt_at) * 1000000)::bigint END,
                0
        )
        FROM "public"."inbox_outbox"
        WHERE next_attempt_at <= statement_timestamp() AND COALESCE(status, '') IN ('scheduled', 'waiting') AND TRUE
        ORDER BY next_attempt_at LIMIT 1
    ) AS first_due,
    (
        SELECT id
        FROM "public"."inbox_outbox"
        WHERE status BETWEEN 'resending' AND 'resending!' AND status <> 'sent'
        ORDER BY status, id LIMIT 1
    ) AS first_resent,
    (SELECT max(id) FROM "public"."inbox_outbox") AS last_id,
    (extract(epoch FROM statement_timestamp()) * 1000000)::bigint AS now_micros;

-- `delete_batch` purges claims.
WITH examined AS MATERIALIZED (
    SELECT message_id,
        consumer_name,
        received_at AS at,
        (
            EXISTS (
                SELECT 1
                FROM "public"."inbox_dead_letters" AS letter
                WHERE letter.message_id = old.message_id
                    AND (
                        NOT (letter.status IN ('replayed', 'discarded', 'superseded'))
                            OR 0 < (
                                SELECT count(*)
                                FROM "public"."inbox_messages" AS queued
                                WHERE queued.origin_id = letter.id
                                    AND queued.origin = 'replayed'
                                    AND queued.message_id IS NULL
                            )
                    )
                    AND COALESCE(letter.consumer_name, old.consumer_name) = old.consumer_name
            )
                OR EXISTS (
                    SELECT 1
                    FROM "public"."inbox_messages" AS waiting
                    WHERE waiting.message_id = old.message_id
                        AND waiting.status <> 'done'
                        AND waiting.consumer_name IN (old.consumer_name, '')
                )
        ) AS is_needed
    FROM (
        SELECT message_id, consumer_name, received_at
        FROM "public"."inbox_processed_messages"
        WHERE consumer_name = $1
            AND (
                SELECT max(processed_retention_secs)
                FROM "public"."inbox_consumers" AS recorded
                WHERE consumer_name = $1
            ) <= $2
            AND 0 = (
                SELECT count(*)
                FROM "public"."inbox_messages" AS queued
                WHERE message_id IS NULL AND consumer_name = $1
            )
            AND received_at >= $3::timestamptz
            AND received_at < to_timestamp($4 / 1e6)
        ORDER BY received_at OFFSET $5 LIMIT $6
    ) AS old
),
    removed AS (
        DELETE
        FROM "public"."inbox_processed_messages"
        WHERE message_id = ANY (ARRAY (SELECT message_id FROM examined))
            AND (
                (message_id, consumer_name, received_at) IN (
                    SELECT message_id, consumer_name, at FROM examined WHERE NOT is_needed
                )
            ) IS TRUE
        RETURNING 1
    )
SELECT count(*) AS examined,
    (SELECT count(*) FROM removed) AS removed,
    max(at)::text AS last_at,
    count(*) FILTER (WHERE is_needed AND at = (SELECT max(at) FROM examined)) AS kept
FROM examined;

-- `delete_batch` purges discarded dead letters.
WITH examined AS MATERIALIZED (
    SELECT id,
        discarded_at AS at,
        (
            NOT (old.status IN ('replayed', 'discarded', 'superseded'))
                OR EXISTS (
                    SELECT 1
                    FROM "public"."inbox_dead_letters" AS letter
                    WHERE letter.message_id = old.message_id
                        AND (
                            NOT (letter.status IN ('replayed', 'discarded', 'superseded'))
                                OR 0 < (
                                    SELECT count(*)
                                    FROM "public"."inbox_messages" AS queued
                                    WHERE queued.origin_id = letter.id
                                        AND queued.origin = 'replayed'
                                        AND queued.message_id IS NULL
                                )
                        )
                        AND COALESCE(letter.consumer_name, old.consumer_name) = old.consumer_name
                )
                OR EXISTS (
                    SELECT 1
                    FROM "public"."inbox_messages" AS waiting
                    WHERE waiting.message_id = old.message_id
                        AND waiting.status <> 'done'
                        AND waiting.consumer_name IN (old.consumer_name, '')
                )
        ) AS is_needed
    FROM (
        SELECT id, message_id, consumer_name, status, discarded_at
        FROM "public"."inbox_dead_letters"
        WHERE consumer_name = $1
            AND (
                SELECT max(processed_retention_secs)
                FROM "public"."inbox_consumers" AS recorded
                WHERE consumer_name = $1
            ) <= $2
            AND 0 = (
                SELECT count(*)
                FROM "public"."inbox_messages" AS queued
                WHERE message_id IS NULL AND consumer_name = $1
            )
            AND (created_at IS NULL OR created_at < to_timestamp(1800000000000000 / 1e6))
            AND discarded_at >= $3::timestamptz
            AND discarded_at < to_timestamp($4 / 1e6)
        ORDER BY discarded_at OFFSET $5 LIMIT $6
    ) AS old
),
    removed AS (
        DELETE
        FROM "public"."inbox_dead_letters"
        WHERE id = ANY (ARRAY (SELECT id FROM examined))
            AND ((id, discarded_at) IN (SELECT id, at FROM examined WHERE NOT is_needed)) IS TRUE
        RETURNING 1
    )
SELECT count(*) AS examined,
    (SELECT count(*) FROM removed) AS removed,
    max(at)::text AS last_at,
    count(*) FILTER (WHERE is_needed AND at = (SELECT max(at) FROM examined)) AS kept
FROM examined;

-- `delete_batch` purges stored messages.
WITH examined AS MATERIALIZED (
    SELECT message_id,
        consumer_name,
        done_at AS at,
        (
            EXISTS (
                SELECT 1
                FROM "public"."inbox_dead_letters" AS letter
                WHERE letter.message_id = old.message_id
                    AND (NOT (letter.status IN ('replayed', 'discarded', 'superseded')))
                    AND COALESCE(letter.consumer_name, old.consumer_name) = old.consumer_name
            )
                OR EXISTS (
                    SELECT 1
                    FROM "public"."inbox_messages" AS waiting
                    WHERE waiting.message_id = old.message_id
                        AND waiting.status <> 'done'
                        AND waiting.consumer_name IN (old.consumer_name, '')
                )
        ) AS is_needed
    FROM (
        SELECT message_id, consumer_name, done_at
        FROM "public"."inbox_messages"
        WHERE consumer_name = $1
            AND (
                SELECT max(stored_retention_secs) FROM "public"."inbox_consumers" AS recorded WHERE consumer_name = $1
            ) <= $2
            AND done_at >= $3::timestamptz
            AND done_at < to_timestamp($4 / 1e6)
        ORDER BY done_at OFFSET $5 LIMIT $6
    ) AS old
),
    removed AS (
        DELETE
        FROM "public"."inbox_messages"
        WHERE message_id = ANY (ARRAY (SELECT message_id FROM examined))
            AND (
                (message_id, consumer_name, done_at) IN (
                    SELECT message_id, consumer_name, at FROM examined WHERE NOT is_needed
                )
            ) IS TRUE
        RETURNING 1
    )
SELECT count(*) AS examined,
    (SELECT count(*) FROM removed) AS removed,
    max(at)::text AS last_at,
    count(*) FILTER (WHERE is_needed AND at = (SELECT max(at) FROM examined)) AS kept
FROM examined;

-- `delete_batch` purges step results.
WITH examined AS MATERIALIZED (
    SELECT message_id,
        consumer_name,
        step,
        written_at AS at,
        (
            EXISTS (
                SELECT 1
                FROM "public"."inbox_dead_letters" AS letter
                WHERE letter.message_id = old.message_id
                    AND (
                        NOT (letter.status IN ('replayed', 'discarded', 'superseded'))
                            OR 0 < (
                                SELECT count(*)
                                FROM "public"."inbox_messages" AS queued
                                WHERE queued.origin_id = letter.id
                                    AND queued.origin = 'replayed'
                                    AND queued.message_id IS NULL
                            )
                            OR letter.status = 'replayed' AND letter.erased_at IS NULL
                    )
                    AND COALESCE(letter.consumer_name, old.consumer_name) = old.consumer_name
            )
                OR EXISTS (
                    SELECT 1
                    FROM "public"."inbox_messages" AS waiting
                    WHERE waiting.message_id = old.message_id  AND waiting.consumer_name IN (old.consumer_name, '')
                )
        ) AS is_needed
    FROM (
        SELECT message_id, consumer_name, step, written_at
        FROM "public"."inbox_steps"
        WHERE consumer_name = $1
            AND (
                SELECT max(processed_retention_secs)
                FROM "public"."inbox_consumers" AS recorded
                WHERE consumer_name = $1
            ) <= $2
            AND written_at >= $3::timestamptz
            AND written_at < to_timestamp($4 / 1e6)
        ORDER BY written_at OFFSET $5 LIMIT $6
    ) AS old
),
    removed AS (
        DELETE
        FROM "public"."inbox_steps"
        WHERE message_id = ANY (ARRAY (SELECT message_id FROM examined))
            AND (
                (message_id, consumer_name, step, written_at) IN (
                    SELECT message_id, consumer_name, step, at FROM examined WHERE NOT is_needed
                )
            ) IS TRUE
        RETURNING 1
    )
SELECT count(*) AS examined,
    (SELECT count(*) FROM removed) AS removed,
    max(at)::text AS last_at,
    count(*) FILTER (WHERE is_needed AND at = (SELECT max(at) FROM examined)) AS kept
FROM examined;

-- `delete_batch` purges the outbox.
WITH examined AS MATERIALIZED (
    SELECT id, sent_at AS at, (old.status <> 'sent') AS is_needed
    FROM (
        SELECT id, status, sent_at
        FROM "public"."inbox_outbox"
        WHERE TRUE
            AND (SELECT max(sent_retention_secs) FROM "public"."inbox_relay" AS recorded WHERE TRUE) <= $2
            AND sent_at >= $3::timestamptz
            AND sent_at < to_timestamp($4 / 1e6)
        ORDER BY sent_at OFFSET $5 LIMIT $6
    ) AS old
),
    removed AS (
        DELETE
        FROM "public"."inbox_outbox"
        WHERE id = ANY (ARRAY (SELECT id FROM examined))
            AND ((id, sent_at) IN (SELECT id, at FROM examined WHERE NOT is_needed)) IS TRUE
        RETURNING 1
    )
SELECT count(*) AS examined,
    (SELECT count(*) FROM removed) AS removed,
    max(at)::text AS last_at,
    count(*) FILTER (WHERE is_needed AND at = (SELECT max(at) FROM examined)) AS kept
FROM examined;

-- `move_needed_claims` saves claims before their partition is dropped.
INSERT INTO "public"."inbox_processed_messages" (
    message_id, consumer_name, message_type, correlation_id, payload_hash, claim_nonce, rerun, received_at
)
SELECT claim.*
FROM (
    SELECT message_id, created_at
    FROM "public"."inbox_dead_letters"
    WHERE consumer_name = 'billing'
        AND created_at >= to_timestamp(1800000000000000 / 1e6)
        AND created_at < to_timestamp(1800086400000000 / 1e6)
    UNION
    SELECT message_id, created_at
    FROM "public"."inbox_messages"
    WHERE consumer_name = 'billing'
        AND created_at >= to_timestamp(1800000000000000 / 1e6)
        AND created_at < to_timestamp(1800086400000000 / 1e6)
        AND (status = 'pending' OR claimed_at IS NOT NULL OR (ordering_key IS NOT NULL AND status >= 'pending'))
) AS needed,
    LATERAL (
        SELECT message_id, consumer_name, message_type, correlation_id, payload_hash, claim_nonce, rerun, received_at
        FROM expired_partition
        WHERE created_at = needed.created_at AND message_id = needed.message_id LIMIT 1
    ) AS claim
        ON CONFLICT (message_id, consumer_name) DO NOTHING;

-- `select_moving` counts the due and running messages.
WITH due AS (
    SELECT *
    FROM (
        SELECT ordering_key, delayed_since
        FROM "public"."inbox_messages"
        WHERE status = 'pending'
            AND consumer_name = 'billing'
            AND is_retry = 0
            AND next_attempt_at <= statement_timestamp()
        ORDER BY next_attempt_at LIMIT 100000
    ) AS sample
    UNION ALL
    SELECT *
    FROM (
        SELECT ordering_key, delayed_since
        FROM "public"."inbox_messages"
        WHERE status = 'pending'
            AND consumer_name = 'billing'
            AND is_retry = 1
            AND next_attempt_at <= statement_timestamp()
        ORDER BY next_attempt_at LIMIT 100000
    ) AS sample
),
    claimed AS (
        SELECT consumer_name, status, ordering_key, delayed_since
        FROM "public"."inbox_messages"
        WHERE status IN ('processing', 'done', 'dead') AND claimed_at IS NOT NULL
        ORDER BY claimed_at LIMIT 100000
    ),
    moving AS (
        SELECT ordering_key AS head_key
        FROM due
        WHERE delayed_since IS NULL
        UNION
        SELECT ordering_key
        FROM claimed
        WHERE consumer_name = 'billing' AND delayed_since IS NULL
    ),
    queued AS (
        SELECT next_attempt_at
        FROM moving AS head CROSS JOIN LATERAL (
            SELECT next_attempt_at
            FROM "public"."inbox_messages"
            WHERE consumer_name = 'billing'
                AND ordering_key = head.head_key
                AND status >= 'pending'
                AND status >= 'waiting'
            ORDER BY status, id LIMIT 100000
        ) AS follower LIMIT 100000
    )
SELECT count(*) + CASE WHEN count(*) < 100000
    THEN (SELECT count(*) FROM queued WHERE next_attempt_at <= statement_timestamp())
    ELSE 0 END AS due_rows,
    (SELECT count(*) FROM claimed WHERE consumer_name = 'billing' AND status = 'processing') AS running_rows
FROM due;

-- `select_blocked` counts the blocked keys and their messages.
WITH retrying AS (
    SELECT *
    FROM (
        SELECT id,
            head_consumer,
            head_message,
            head_key,
            COALESCE(
                (
                    SELECT failed.first_failed_at
                    FROM "public"."inbox_attempts" AS failed
                    WHERE failed.message_id = head.head_message
                        AND failed.consumer_name = head.head_consumer
                        AND failed.attempts > 0
                ),
                    head.uncounted_since
            ) AS since
        FROM (
            SELECT *
            FROM (
                SELECT id,
                    consumer_name AS head_consumer,
                    message_id AS head_message,
                    ordering_key AS head_key,
                    CASE WHEN last_error IS NOT NULL AND requested_until IS NULL
                        THEN delayed_since END AS uncounted_since
                FROM "public"."inbox_messages"
                WHERE status = 'pending' AND is_retry = 1 AND consumer_name = 'billing'
                ORDER BY consumer_name, is_retry, next_attempt_at LIMIT 100000
            ) AS sample
            UNION ALL
            SELECT *
            FROM (
                SELECT id,
                    consumer_name AS head_consumer,
                    message_id AS head_message,
                    ordering_key AS head_key,
                    CASE WHEN last_error IS NOT NULL AND requested_until IS NULL
                        THEN delayed_since END AS uncounted_since
                FROM "public"."inbox_messages"
                WHERE status IN ('processing', 'done', 'dead')
                    AND claimed_at IS NOT NULL
                    AND status = 'processing'
                    AND is_retry = 1
                    AND consumer_name = 'billing'
                ORDER BY claimed_at LIMIT 100000
            ) AS sample
        ) AS head
        WHERE head_key IS NOT NULL
            AND (
                SELECT id
                FROM "public"."inbox_messages"
                WHERE consumer_name = head.head_consumer
                    AND ordering_key = head.head_key
                    AND status >= 'pending'
                    AND status >= 'waiting'
                ORDER BY status, id LIMIT 1
            ) IS NOT NULL
    ) AS heads
    WHERE since IS NOT NULL
),
    blocking AS (
        SELECT head_key
        FROM retrying
        UNION ALL
        SELECT *
        FROM (
            SELECT ordering_key
            FROM "public"."inbox_messages"
            WHERE status = 'stopped' AND consumer_name = 'billing' LIMIT 100000
        ) AS dead
    ),
    behind AS (
        SELECT next_attempt_at
        FROM blocking AS head CROSS JOIN LATERAL (
            SELECT next_attempt_at
            FROM "public"."inbox_messages"
            WHERE consumer_name = 'billing'
                AND ordering_key = head.head_key
                AND status >= 'pending'
                AND status >= 'waiting'
            ORDER BY status, id LIMIT 100000
        ) AS follower LIMIT 100000
    )
SELECT count(*) AS found, (SELECT count(*) FROM behind) AS blocked_rows
FROM retrying;

-- `select_oldest` finds the oldest unfinished messages.
WITH sampled AS (
    SELECT *
    FROM (
        SELECT id,
            consumer_name,
            status,
            stored_at,
            not_before,
            next_attempt_at,
            delayed_since,
            requested_until,
            lost_leases,
            last_error,
            origin,
            origin_id
        FROM "public"."inbox_messages"
        WHERE status = 'pending' AND consumer_name = 'billing' AND is_retry = 0
        ORDER BY next_attempt_at LIMIT 1000
    ) AS sample
    UNION ALL
    SELECT *
    FROM (
        SELECT id,
            consumer_name,
            status,
            stored_at,
            not_before,
            next_attempt_at,
            delayed_since,
            requested_until,
            lost_leases,
            last_error,
            origin,
            origin_id
        FROM "public"."inbox_messages"
        WHERE status = 'pending' AND consumer_name = 'billing' AND is_retry = 1
        ORDER BY next_attempt_at LIMIT 1000
    ) AS sample
    UNION ALL
    SELECT *
    FROM (
        SELECT id,
            consumer_name,
            status,
            stored_at,
            not_before,
            next_attempt_at,
            delayed_since,
            requested_until,
            lost_leases,
            last_error,
            origin,
            origin_id
        FROM "public"."inbox_messages"
        WHERE status = 'pending' AND consumer_name = 'billing' AND is_retry = 1
        ORDER BY next_attempt_at DESC LIMIT 1000
    ) AS sample
    UNION ALL
    SELECT *
    FROM (
        SELECT id,
            consumer_name,
            status,
            stored_at,
            not_before,
            next_attempt_at,
            delayed_since,
            requested_until,
            lost_leases,
            last_error,
            origin,
            origin_id
        FROM "public"."inbox_messages"
        WHERE status IN ('processing', 'done', 'dead')
            AND claimed_at IS NOT NULL
            AND status = 'processing'
            AND consumer_name = 'billing'
        ORDER BY claimed_at LIMIT 1000
    ) AS sample
    UNION ALL
    SELECT *
    FROM (
        SELECT id,
            consumer_name,
            status,
            stored_at,
            not_before,
            next_attempt_at,
            delayed_since,
            requested_until,
            lost_leases,
            last_error,
            origin,
            origin_id
        FROM "public"."inbox_messages"
        WHERE id IN (7, 8)
            AND status IN ('waiting', 'pending', 'processing')
            AND (status <> 'waiting' OR id IN (8)) LIMIT 1000
    ) AS sample
),
    dated AS (
        SELECT sampled.*,
            CASE WHEN not_before > COALESCE(
                CASE WHEN origin = 'replayed'
                    THEN (
                        SELECT letter.replayed_at
                        FROM "public"."inbox_dead_letters" AS letter
                        WHERE letter.id = sampled.origin_id
                    )
                    ELSE delayed_since END,
                    stored_at
            )
                THEN not_before
                ELSE COALESCE(
                    CASE WHEN origin = 'replayed'
                        THEN (
                            SELECT letter.replayed_at
                            FROM "public"."inbox_dead_letters" AS letter
                            WHERE letter.id = sampled.origin_id
                        )
                        ELSE delayed_since END,
                        stored_at
                ) END AS since
        FROM sampled
        WHERE consumer_name = 'billing'
    ),
    judged AS (
        SELECT id,
            since,
            CASE WHEN status = 'processing'
                AND next_attempt_at > statement_timestamp()
                AND lost_leases = 0
                AND ((delayed_since IS NULL AND last_error IS NULL) OR requested_until >= stored_at)
                THEN statement_timestamp()
                ELSE CASE WHEN requested_until > since
                THEN requested_until
                ELSE since END END AS unexcused,
            CASE WHEN requested_until IS NULL THEN 0 ELSE 1 END AS has_requested_wait
        FROM dated
        WHERE since <= statement_timestamp()
    ),
    ranked AS (
        SELECT judged.*,
            row_number() OVER (ORDER BY unexcused, id) AS by_unexcused,
            row_number() OVER (PARTITION BY has_requested_wait ORDER BY since, id) AS by_age
        FROM judged
    )
SELECT id,
    has_requested_wait,
    CASE WHEN since > '1970-01-02' THEN (extract(epoch FROM since) * 1000000)::bigint ELSE 0 END AS since_micros,
    CASE WHEN unexcused > '1970-01-02'
        THEN (extract(epoch FROM unexcused) * 1000000)::bigint
        ELSE 0 END AS unexcused_micros
FROM ranked
WHERE by_age = 1 OR by_unexcused = 1;

-- `select_blocking` finds a scheduled head that keeps others waiting.
WITH sampled AS (
    SELECT *
    FROM (
        SELECT id, ordering_key
        FROM "public"."inbox_messages"
        WHERE status = 'pending'
            AND consumer_name = 'billing'
            AND is_retry = 0
            AND next_attempt_at > statement_timestamp() + 3600000000 * interval '1 microsecond'
        ORDER BY next_attempt_at ASC LIMIT 1000
    ) AS sample
    UNION
    SELECT *
    FROM (
        SELECT id, ordering_key
        FROM "public"."inbox_messages"
        WHERE status = 'pending'
            AND consumer_name = 'billing'
            AND is_retry = 0
            AND next_attempt_at > statement_timestamp() + 3600000000 * interval '1 microsecond'
        ORDER BY next_attempt_at DESC LIMIT 1000
    ) AS sample
    UNION
    SELECT *
    FROM (
        SELECT id, ordering_key
        FROM "public"."inbox_messages"
        WHERE status = 'pending'
            AND consumer_name = 'billing'
            AND is_retry = 1
            AND next_attempt_at > statement_timestamp() + 3600000000 * interval '1 microsecond'
        ORDER BY next_attempt_at DESC LIMIT 1000
    ) AS sample
),
    heads AS (
        SELECT id,
            (
                SELECT CASE WHEN not_before IS NULL OR not_before <= statement_timestamp() THEN stored_at END
                FROM "public"."inbox_messages"
                WHERE consumer_name = 'billing'
                    AND ordering_key = sampled.ordering_key
                    AND status >= 'pending'
                    AND status = 'waiting'
                ORDER BY id LIMIT 1
            ) AS since
        FROM sampled
        WHERE ordering_key IS NOT NULL
    )
SELECT id, CASE WHEN since > '1970-01-02' THEN (extract(epoch FROM since) * 1000000)::bigint ELSE 0 END
FROM heads
WHERE since IS NOT NULL
ORDER BY since, id LIMIT 1;

-- `select_without_head` finds the ordering keys that have no head.
SELECT consumer_name, min(id) AS first_id
FROM (
    SELECT id, consumer_name, ordering_key, status
    FROM "public"."inbox_messages"
    WHERE ordering_key IS NOT NULL AND status >= 'pending'
    ORDER BY consumer_name, ordering_key, status, id LIMIT 1000
) AS sample
GROUP BY consumer_name, ordering_key HAVING min(status) = 'waiting';
