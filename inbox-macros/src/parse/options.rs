//! The table of options, shared by the parser, the suggestions and the test of the documentation.

pub(crate) struct AttrOption {
    pub(crate) name: &'static str,
    /// A valid use, for suggestions.
    pub(crate) example: &'static str,
    /// The default, as the documentation describes it.
    pub(crate) default: &'static str,
    /// Other names that users may try for this option.
    pub(super) words: &'static [&'static str],
    /// The nested options, if it takes parentheses instead of a value.
    pub(crate) parts: &'static [Self],
}

const REQUIRED: &str = "required";

impl AttrOption {
    pub(super) fn is_required(&self) -> bool {
        self.default == REQUIRED
    }

    /// Returns `true` if the value is a string.
    pub(crate) fn takes_text(&self) -> bool {
        self.example.ends_with('"')
    }
}

pub(crate) const OPTIONS: &[AttrOption] = &[
    AttrOption {
        name: "consumer",
        example: r#"consumer = "billing""#,
        default: REQUIRED,
        words: &[
            "name",
            "group",
            "group_id",
            "consumer_name",
            "consumer_group",
            "subscriber",
            "subscription",
            "handler",
        ],
        parts: &[],
    },
    AttrOption {
        name: "on",
        example: r#"on = "OrderPlaced""#,
        default: "every message from its sources",
        words: &[
            "event",
            "events",
            "event_type",
            "type",
            "types",
            "message",
            "message_type",
            "kind",
        ],
        parts: &[],
    },
    AttrOption {
        name: "from",
        example: r#"from = "orders""#,
        default: "every source",
        words: &["source", "sources"],
        parts: &[],
    },
    AttrOption {
        name: "id",
        example: r#"id = "message_id""#,
        default: "`\"message_id\"`",
        words: &[
            "message_id",
            "dedup",
            "dedup_key",
            "dedup_id",
            "dedupe",
            "idempotency_key",
            "unique",
        ],
        parts: &[],
    },
    AttrOption {
        name: "created_at",
        example: r#"created_at = "id""#,
        default: "no creation time",
        words: &[
            "created",
            "creation_time",
            "timestamp",
            "event_time",
            "occurred_at",
        ],
        parts: &[],
    },
    AttrOption {
        name: "timeout",
        example: r#"timeout = "30s""#,
        default: "`\"30s\"`",
        words: &["deadline", "time_limit", "max_duration", "duration"],
        parts: &[],
    },
    AttrOption {
        name: "max_attempts",
        example: "max_attempts = 5",
        default: "retry for a day",
        words: &["retries", "max_retries", "attempts", "tries", "max_tries"],
        parts: &[],
    },
    AttrOption {
        name: "retry",
        example: r#"retry(first = "200ms", max_delay = "5m")"#,
        default: "the builder's retry policy",
        words: &[
            "backoff",
            "retry_policy",
            "retry_backoff",
            "retry_delay",
            "retry_delays",
            "retry_after",
            "retry_wait",
            "retry_interval",
            "delay",
            "delays",
            "initial_delay",
            "first_delay",
            "longest",
            "longest_delay",
        ],
        parts: RETRY,
    },
    AttrOption {
        name: "isolation",
        example: r#"isolation = "read committed""#,
        default: "`\"read committed\"`",
        words: &["isolation_level", "transaction", "tx", "level"],
        parts: &[],
    },
    AttrOption {
        name: "order_by",
        example: r#"order_by = "payload:/account""#,
        default: "the source's own key, if it has one",
        words: &[
            "ordered_by",
            "order",
            "order_key",
            "ordering",
            "ordering_key",
            "partition_by",
            "partition_key",
            "group_by",
            "sort_by",
            "affinity",
            "shard_by",
            "shard_key",
        ],
        parts: &[],
    },
    AttrOption {
        name: "batch",
        example: "batch(max = 100)",
        default: "one message per call",
        words: &[
            "batch_size",
            "batch_max",
            "batches",
            "batched",
            "batching",
            "max_batch",
            "max_batch_size",
            "max",
            "linger",
            "bulk",
            "bulk_size",
            "chunk",
            "chunk_size",
            "chunks",
        ],
        parts: BATCH,
    },
    AttrOption {
        name: "messages_per_transaction",
        example: "messages_per_transaction = 16",
        default: "1",
        words: &["shared"],
        parts: &[],
    },
    AttrOption {
        name: "mode",
        example: r#"mode = "stored""#,
        default: "`\"inline\"`",
        words: &["store", "stored", "persist", "durable", "background"],
        parts: &[],
    },
    AttrOption {
        name: "on_dead_letter",
        example: r#"on_dead_letter = "continue""#,
        default: "`\"stop\"`",
        words: &["on_dead", "dead_letter", "on_poison"],
        parts: &[],
    },
    AttrOption {
        name: "not_before",
        example: r#"not_before = "header:x-not-before""#,
        default: "due immediately",
        words: &[
            "due",
            "due_at",
            "run_at",
            "deliver_at",
            "scheduled_at",
            "delay_until",
        ],
        parts: &[],
    },
    AttrOption {
        name: "crate",
        example: r#"crate = "::inbox_core""#,
        default: "the crate that the attribute was imported from",
        words: &["path", "root", "krate"],
        parts: &[],
    },
];

/// The options of `batch(..)`.
const BATCH: &[AttrOption] = &[
    AttrOption {
        name: "max",
        example: "max = 100",
        default: REQUIRED,
        words: &[
            "maximum",
            "max_size",
            "max_len",
            "max_messages",
            "size",
            "batch_size",
            "max_batch_size",
            "count",
            "limit",
            "len",
            "length",
            "n",
            "up_to",
        ],
        parts: &[],
    },
    AttrOption {
        name: "linger",
        example: r#"linger = "5ms""#,
        default: "no wait",
        words: &[
            "wait",
            "max_wait",
            "delay",
            "max_delay",
            "linger_ms",
            "timeout",
            "deadline",
            "window",
            "interval",
            "flush_interval",
            "every",
            "fill_time",
        ],
        parts: &[],
    },
];

/// The options of `retry(..)`.
const RETRY: &[AttrOption] = &[
    AttrOption {
        name: "first",
        example: r#"first = "200ms""#,
        default: "the builder's retry policy",
        words: &[
            "initial",
            "initial_delay",
            "first_delay",
            "base",
            "base_delay",
            "start",
            "delay",
            "wait",
            "after",
            "interval",
            "every",
            "min",
            "minimum",
            "min_delay",
            "shortest",
        ],
        parts: &[],
    },
    AttrOption {
        name: "max_delay",
        example: r#"max_delay = "5m""#,
        default: "the builder's retry policy",
        words: &[
            "longest",
            "longest_delay",
            "last",
            "max",
            "maximum",
            "max_wait",
            "max_interval",
            "cap",
            "limit",
            "ceiling",
            "up_to",
        ],
        parts: &[],
    },
];

/// Returns the option that a value without a name most likely belongs to.
pub(crate) fn main(options: &'static [AttrOption]) -> Option<&'static AttrOption> {
    let required = options.iter().find(|option| option.is_required());
    required.or(options.first())
}

pub(crate) fn named(options: &'static [AttrOption], name: &str) -> Option<&'static AttrOption> {
    options.iter().find(|option| option.name == name)
}
