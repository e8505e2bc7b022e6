//! The table of options, shared by the parser, the suggestions and the test of the documentation.

pub(crate) struct AttrOption {
    pub(crate) name: &'static str,
    /// A valid use, for suggestions.
    pub(crate) example: &'static str,
    /// The default, as the documentation describes it.
    pub(crate) default: &'static str,
    /// The nested options, if it takes parentheses instead of a value.
    pub(crate) parts: &'static [Self],
}

impl AttrOption {
    /// Returns the help for an error that a valid use explains best.
    pub(super) fn hint(&self) -> String {
        format!("for example, `{}`", self.example)
    }
}

pub(crate) const OPTIONS: &[AttrOption] = &[
    AttrOption {
        name: "consumer",
        example: r#"consumer = "billing""#,
        default: "required",
        parts: &[],
    },
    AttrOption {
        name: "on",
        example: r#"on = "OrderPlaced""#,
        default: "every message from its sources",
        parts: &[],
    },
    AttrOption {
        name: "from",
        example: r#"from = "orders""#,
        default: "every source",
        parts: &[],
    },
    AttrOption {
        name: "id",
        example: r#"id = "payload:/event_id""#,
        default: "`\"message_id\"`",
        parts: &[],
    },
    AttrOption {
        name: "created_at",
        example: r#"created_at = "id""#,
        default: "no creation time",
        parts: &[],
    },
    AttrOption {
        name: "timeout",
        example: r#"timeout = "30s""#,
        default: "`\"30s\"`",
        parts: &[],
    },
    AttrOption {
        name: "max_attempts",
        example: "max_attempts = 5",
        default: "retry for a day",
        parts: &[],
    },
    AttrOption {
        name: "retry",
        example: r#"retry(first_delay = "200ms", max_delay = "5m")"#,
        default: "the builder's retry policy",
        parts: RETRY,
    },
    AttrOption {
        name: "isolation",
        example: r#"isolation = "read committed""#,
        default: "the pool's level",
        parts: &[],
    },
    AttrOption {
        name: "order_by",
        example: r#"order_by = "payload:/account""#,
        default: "the source's own key, if it has one",
        parts: &[],
    },
    AttrOption {
        name: "missing_key",
        example: r#"missing_key = "unordered""#,
        default: "`\"dead_letter\"`",
        parts: &[],
    },
    AttrOption {
        name: "batch",
        example: "batch(max = 100)",
        default: "one message per call",
        parts: BATCH,
    },
    AttrOption {
        name: "messages_per_transaction",
        example: "messages_per_transaction = 16",
        default: "1",
        parts: &[],
    },
    AttrOption {
        name: "mode",
        example: r#"mode = "stored""#,
        default: "`\"inline\"`",
        parts: &[],
    },
    AttrOption {
        name: "after_dead_letter",
        example: r#"after_dead_letter = "continue""#,
        default: "`\"block\"`",
        parts: &[],
    },
    AttrOption {
        name: "not_before",
        example: r#"not_before = "header:x-not-before""#,
        default: "due immediately",
        parts: &[],
    },
    AttrOption {
        name: "crate",
        example: r#"crate = "::inbox_core""#,
        default: "the crate that the attribute was imported from",
        parts: &[],
    },
];

/// The options of `batch(..)`.
const BATCH: &[AttrOption] = &[
    AttrOption {
        name: "max",
        example: "max = 100",
        default: "required",
        parts: &[],
    },
    AttrOption {
        name: "linger",
        example: r#"linger = "5ms""#,
        default: "no wait",
        parts: &[],
    },
];

/// The options of `retry(..)`.
const RETRY: &[AttrOption] = &[
    AttrOption {
        name: "first_delay",
        example: r#"first_delay = "200ms""#,
        default: "the builder's retry policy",
        parts: &[],
    },
    AttrOption {
        name: "max_delay",
        example: r#"max_delay = "5m""#,
        default: "the builder's retry policy",
        parts: &[],
    },
];

pub(crate) fn named(options: &'static [AttrOption], name: &str) -> Option<&'static AttrOption> {
    options.iter().find(|option| option.name == name)
}
