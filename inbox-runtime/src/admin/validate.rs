//! Checks the arguments of `Admin` methods.

use super::{AdminError, Filter};

pub(super) const MAX_NAME_BYTES: usize = 255;

/// Rejects a filter with a condition that is not in any of the `supported` lists, or with an impossible period.
pub(super) fn check_filter(
    filter: &Filter,
    operation: &'static str,
    supported: &[&[&str]],
) -> Result<(), AdminError> {
    let mut names = filter.conditions().map(|(name, _)| name);
    match names.find(|name| !supported.iter().any(|list| list.contains(name))) {
        Some(condition) => Err(AdminError::UnsupportedFilter {
            condition,
            operation,
        }),
        None if filter.is_period_inverted() => Err(invalid_filter(
            filter,
            "`since` is later than `until`; swap them",
        )),
        None => Ok(()),
    }
}

pub(super) fn invalid_filter(filter: &Filter, problem: &str) -> AdminError {
    let mut filter = filter.clone();
    filter.limit = None;
    AdminError::InvalidText {
        what: "filter",
        // The error quotes this text.
        text: filter.to_string().replace('"', "'"),
        problem: problem.to_owned(),
    }
}

/// Rejects a filter that would make a bulk action affect every consumer by omission.
pub(super) fn check_names_consumers(filter: &Filter) -> Result<(), AdminError> {
    filter
        .names_consumers()
        .then_some(())
        .ok_or(AdminError::NoConsumer)
}

/// Rejects a filter that would select every message.
pub(super) fn check_selects_messages(filter: &Filter) -> Result<(), AdminError> {
    let mut conditions = filter.conditions();
    let selects = conditions.any(|(name, _)| matches!(name, "message_ids" | "tenant"));
    selects.then_some(()).ok_or(AdminError::EmptyFilter)
}

pub(super) fn check_name(by: &str) -> Result<(), AdminError> {
    check_text("operator name", by, MAX_NAME_BYTES)
}

/// Rejects text that is blank or cannot be saved unchanged.
pub(super) fn check_text(
    what: &'static str,
    text: &str,
    max_bytes: usize,
) -> Result<(), AdminError> {
    let problem = if text.trim().is_empty() {
        "it is blank".to_owned()
    } else if text.len() > max_bytes {
        format!("it is longer than {max_bytes} bytes")
    } else if text.contains('\0') {
        "it contains the character U+0000".to_owned()
    } else {
        return Ok(());
    };
    let text = text.to_owned();
    Err(AdminError::InvalidText {
        what,
        text,
        problem,
    })
}
