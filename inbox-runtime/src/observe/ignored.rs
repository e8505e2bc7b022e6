//! Counts the messages that are acknowledged without a handler, so that a renamed type does not vanish unseen.

use std::time::SystemTime;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Producers choose the types, so one that puts an id into them must not fill the memory, the reports or the log.
const MAX_UNKNOWN_TYPES: usize = 20;
const MAX_TYPE_BYTES: usize = 200;

/// The messages of one source and type that were dropped because of
/// [`InboxBuilder::ignore`](crate::InboxBuilder::ignore) or
/// [`SourceConfig::ignore_unknown_types`](crate::SourceConfig::ignore_unknown_types).
///
/// # Examples
///
/// ```
/// # fn example(status: inbox_runtime::admin::Status) {
/// for ignored in status.ignored.iter().filter(|it| it.is_unknown) {
///     println!("{} of {:?} from {}", ignored.count, ignored.message_type, ignored.source);
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct IgnoredMessages {
    /// The name of the source.
    pub source: String,
    /// The type, truncated after 200 bytes. Escape it for display.
    ///
    /// A process names the first 20 unknown types of each source, and counts the others together under `None`.
    #[serde(rename = "type")]
    pub message_type: Option<String>,
    /// Whether the application never names the type, so that only `ignore_unknown_types` drops it.
    pub is_unknown: bool,
    /// The number of deliveries since the processes started.
    pub count: u64,
    /// When the last one arrived, by the clock of its process.
    #[serde(with = "crate::serde_time")]
    pub last_at: SystemTime,
}

#[derive(Debug, Default)]
pub(super) struct IgnoredTypes(Mutex<Vec<IgnoredMessages>>);

impl IgnoredTypes {
    pub(super) fn record(&self, source: &str, type_name: &str, is_unknown: bool) {
        let mut all = self.0.lock();
        let position = |name: Option<&str>| {
            all.iter()
                .position(|it| it.source == source && it.message_type.as_deref() == name)
        };
        let type_name = &type_name[..type_name.floor_char_boundary(MAX_TYPE_BYTES)];
        let is_named = position(Some(type_name)).is_some()
            || !is_unknown
            || all.iter().filter(|it| it.is_unknown).count() < MAX_UNKNOWN_TYPES;
        let name = is_named.then_some(type_name);
        if let Some(known) = position(name) {
            all[known].count += 1;
            all[known].last_at = SystemTime::now();
            return;
        }
        if is_unknown {
            let logged = match is_named {
                true => "this is logged once for each type",
                false => "the source has so many that no more are logged",
            };
            tracing::warn!(
                source,
                message_type = type_name,
                "messages of an unknown type are dropped; if a handler should take them, add the type to its `on` \
                 ({logged})"
            );
        }
        all.push(IgnoredMessages {
            source: source.to_owned(),
            message_type: name.map(str::to_owned),
            is_unknown,
            count: 1,
            last_at: SystemTime::now(),
        });
    }

    pub(super) fn all(&self) -> Vec<IgnoredMessages> {
        self.0.lock().clone()
    }
}
