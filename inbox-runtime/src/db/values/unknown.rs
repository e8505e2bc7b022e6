//! The fields that a later version has added to a JSON record.

use std::collections::BTreeMap;

/// A record is rewritten as a whole. Without these, an old process that restarts during a deploy would delete the new
/// version's settings, even those of another service.
pub(crate) type UnknownFields = BTreeMap<String, serde_json::Value>;
