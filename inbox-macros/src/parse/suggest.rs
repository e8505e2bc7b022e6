//! Recognizes typing errors, for "did you mean" suggestions.

/// Returns `true` if `word` is `name` with one letter added, removed or replaced, or with two neighbors swapped.
///
/// A wider search would suggest options that compile and mean something else, such as `max_delay` for `min_delay`.
pub(crate) fn misspells(word: &str, name: &str) -> bool {
    let word = word.to_lowercase();
    let (mut typed, mut meant) = (word.as_bytes(), name.as_bytes());
    while let ([a, after_a @ ..], [b, after_b @ ..]) = (typed, meant)
        && a == b
    {
        (typed, meant) = (after_a, after_b);
    }
    while let ([before_a @ .., a], [before_b @ .., b]) = (typed, meant)
        && a == b
    {
        (typed, meant) = (before_a, before_b);
    }
    match (typed, meant) {
        ([], []) => true,
        // One edit turns too many words into `on` or `id`.
        _ if name.len() <= 2 => false,
        ([] | [_], [] | [_]) => true,
        ([a, b], [c, d]) => (a, b) == (d, c),
        _ => false,
    }
}
