//! Splits the rows of a bulk action by their payloads, which limits its memory and the size of its statements.

/// Well below the smallest usual `max_allowed_packet`.
const MAX_BYTES: u64 = 1 << 20;

/// Splits rows into runs whose payloads fit one statement. A larger row is alone in its run.
pub(in crate::db) fn by_size<T>(
    mut rows: &[T],
    bytes: impl Fn(&T) -> u64,
) -> impl Iterator<Item = &[T]> {
    std::iter::from_fn(move || {
        let mut total = 0_u64;
        let fitting = rows.iter().take_while(|row| {
            total = total.saturating_add(bytes(row));
            total <= MAX_BYTES
        });
        rows.split_off(..fitting.count().max(1))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn runs_keep_every_row_and_are_as_long_as_the_limit_allows(
            rows in prop::collection::vec(prop_oneof![0..MAX_BYTES / 3, 0..2 * MAX_BYTES], 0..12),
        ) {
            let runs = Vec::from_iter(by_size(&rows, |it| *it));
            prop_assert_eq!(&runs.concat(), &rows);
            let total = |run: &[u64]| run.iter().sum::<u64>();
            prop_assert!(runs.iter().all(|run| run.len() == 1 || total(run) <= MAX_BYTES));
            prop_assert!(runs.windows(2).all(|two| total(two[0]) + two[1][0] > MAX_BYTES));
        }
    }
}
