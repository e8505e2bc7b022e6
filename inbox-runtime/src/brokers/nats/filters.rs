//! Reads and compares the subject filters of a consumer.

use std::collections::BTreeSet;

use serde_json::Value;

/// The filter that matches every subject.
pub(super) const ALL: &str = ">";

/// Returns the filters in a consumer's configuration, whichever of its two fields holds them. No filter is [`ALL`].
pub(super) fn filters(consumer: &Value) -> BTreeSet<&str> {
    let mut filters = BTreeSet::from_iter(strings(&consumer["filter_subjects"]));
    filters.extend(consumer["filter_subject"].as_str());
    filters.remove("");
    if filters.is_empty() {
        filters.insert(ALL);
    }
    filters
}

/// Returns `true` if `filters` match every subject of the stream with this configuration.
///
/// Such filters still differ from none, because the stream can gain a subject.
pub(super) fn cover_stream(filters: &BTreeSet<&str>, stream: &Value) -> bool {
    let mut subjects = Vec::from_iter(strings(&stream["subjects"]));
    // The stream may be unreadable or a mirror, and sources and transforms store subjects that it does not list.
    if subjects.is_empty()
        || !stream["sources"][0].is_null()
        || !stream["subject_transform"].is_null()
    {
        subjects = vec![ALL];
    }
    let is_covered = |subject| filters.iter().any(|filter| covers(filter, subject));
    subjects.into_iter().all(is_covered)
}

/// Returns `true` if `filter` matches every subject that `pattern` matches.
fn covers(filter: &str, pattern: &str) -> bool {
    let mut tokens = pattern.split('.');
    for wanted in filter.split('.') {
        match (wanted, tokens.next()) {
            (">", Some(_)) => return true,
            (_, None | Some(">")) => return false,
            (_, Some(token)) if wanted == "*" || wanted == token => {}
            _ => return false,
        }
    }
    tokens.next().is_none()
}

fn strings(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns every subject of one to `length` of these tokens.
    fn subjects(tokens: &[&str], length: usize) -> Vec<String> {
        let mut all = Vec::from_iter(tokens.iter().map(ToString::to_string));
        if length > 1 {
            for start in subjects(tokens, length - 1) {
                all.extend(tokens.iter().map(|token| format!("{start}.{token}")));
            }
        }
        all
    }

    fn matches(pattern: &[&str], subject: &[&str]) -> bool {
        match (pattern, subject) {
            ([], []) | ([">"], [_, ..]) => true,
            ([wanted, pattern @ ..], [token, subject @ ..]) => {
                (*wanted == "*" || wanted == token) && matches(pattern, subject)
            }
            _ => false,
        }
    }

    #[test]
    fn a_filter_covers_a_pattern_if_it_matches_all_of_its_subjects() {
        let mut patterns = subjects(&["a", "b", "*", ">"], 3);
        patterns.retain(|pattern| !pattern.contains(">."));
        let subjects = subjects(&["a", "b", "c"], 4);
        let matched = |pattern: &String| {
            let pattern = Vec::from_iter(pattern.split('.'));
            let is_match = |it: &&String| matches(&pattern, &Vec::from_iter(it.split('.')));
            BTreeSet::from_iter(subjects.iter().filter(is_match))
        };
        let matched = Vec::from_iter(patterns.iter().map(matched));
        for (filter, of_filter) in patterns.iter().zip(&matched) {
            for (pattern, of_pattern) in patterns.iter().zip(&matched) {
                let expected = of_pattern.is_subset(of_filter);
                assert_eq!(covers(filter, pattern), expected, "{filter}, {pattern}");
            }
        }
    }

    #[test]
    fn filters_are_a_set_in_either_field_and_none_is_all() {
        for (consumer, expected) in [
            (json!({ "filter_subject": "a.x" }), &["a.x"][..]),
            (json!({ "filter_subjects": ["b", "a.x"] }), &["a.x", "b"]),
            (json!({ "filter_subject": "" }), &[">"]),
            (json!({}), &[">"]),
        ] {
            assert_eq!(Vec::from_iter(filters(&consumer)), expected, "{consumer}");
        }
    }

    #[test]
    fn filters_cover_a_stream_only_if_all_of_its_subjects_are_known() {
        let stream = json!({ "subjects": ["a.>", "b"] });
        let sourced = json!({ "subjects": ["a.>"], "sources": [{ "name": "B" }] });
        let transformed = json!({ "subjects": ["a.>"], "subject_transform": { "dest": "b.>" } });
        for (filters, stream, expected) in [
            (&["a.>", "b"][..], &stream, true),
            (&["a.*", "b"], &stream, false),
            (&["a.>"], &stream, false),
            (&["a.>"], &sourced, false),
            (&["a.>"], &transformed, false),
            (&["a.>"], &Value::Null, false),
            (&[">"], &Value::Null, true),
        ] {
            let filters = BTreeSet::from_iter(filters.iter().copied());
            assert_eq!(
                cover_stream(&filters, stream),
                expected,
                "{filters:?}, {stream}"
            );
        }
    }
}
