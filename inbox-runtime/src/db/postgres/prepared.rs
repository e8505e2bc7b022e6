//! The statements that a session prepares with PREPARE. Their SQL is in `sql/postgres`.

use std::iter::zip;

use super::dialect::Statements;
use crate::db::driver::templates::Template;

/// A statement that a session prepares when it first needs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Prepared {
    Writable,
    Claim,
    ClaimUnpartitioned,
    ClaimPartitioned,
    ClaimMany,
    ClaimTimed,
    Boundaries,
    Claimed,
    Fence,
    FenceForLeases,
    BeginBookkeeping,
    EndBookkeeping,
    History,
    Head,
    Existing,
    FindNew,
    WriteSteps,
    LeaseSettings,
    Advance,
    Lease,
    Done,
}

impl Prepared {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Writable => "inbox_writable",
            Self::Claim => "inbox_claim",
            Self::ClaimUnpartitioned => "inbox_claim_unpartitioned",
            Self::ClaimPartitioned => "inbox_claim_partitioned",
            Self::ClaimMany => "inbox_claim_many",
            Self::ClaimTimed => "inbox_claim_timed",
            Self::Boundaries => "inbox_boundaries",
            Self::Claimed => "inbox_claimed",
            Self::Fence => "inbox_fence",
            Self::FenceForLeases => "inbox_fence_for_leases",
            Self::BeginBookkeeping => "inbox_begin_bookkeeping",
            Self::EndBookkeeping => "inbox_end_bookkeeping",
            Self::History => "inbox_history",
            Self::Head => "inbox_head",
            Self::Existing => "inbox_existing",
            Self::FindNew => "inbox_find_new",
            Self::WriteSteps => "inbox_write_steps",
            Self::LeaseSettings => "inbox_lease_settings",
            Self::Advance => "inbox_advance",
            Self::Lease => "inbox_lease",
            Self::Done => "inbox_done",
        }
    }

    /// Returns the PREPARE statement.
    pub(super) const fn template(self, statements: &Statements) -> &Template {
        let sql = &statements.sql;
        match self {
            Self::Writable => &sql.writable,
            Self::Claim => &sql.claim,
            Self::ClaimUnpartitioned => &sql.claim_unpartitioned,
            Self::ClaimPartitioned => &sql.claim_partitioned,
            Self::ClaimMany => &sql.claim_many,
            Self::ClaimTimed => &sql.claim_timed,
            Self::Boundaries => &sql.boundaries,
            Self::Claimed => &sql.claimed,
            Self::Fence => &sql.fence,
            Self::FenceForLeases => &statements.fence_for_leases,
            Self::BeginBookkeeping => &sql.begin_bookkeeping,
            Self::EndBookkeeping => &sql.end_bookkeeping,
            Self::History => &sql.history,
            Self::Head => &sql.head,
            Self::Existing => &sql.existing,
            Self::FindNew => &sql.find_new,
            Self::WriteSteps => &sql.write_steps,
            Self::LeaseSettings => &sql.lease_settings,
            Self::Advance => &sql.advance,
            Self::Lease => &sql.lease,
            Self::Done => &sql.done,
        }
    }
}

/// Returns the statement that `EXECUTE name(arguments)` would run after `prepare`.
///
/// A PREPARE and a DEALLOCATE in the same round trip would not do, because an error skips the DEALLOCATE.
pub(super) fn inline(prepare: &str, arguments: &str) -> String {
    let (header, body) = prepare.split_once(" AS ").unwrap_or_default();
    let (_, types) = header
        .trim_end_matches(')')
        .split_once('(')
        .unwrap_or_default();
    let mut depth = 0;
    let arguments = split_unquoted(arguments, |c| {
        depth += i32::from(matches!(c, '(' | '[')) - i32::from(matches!(c, ')' | ']'));
        c == ',' && depth == 0
    });
    let parameters = Vec::from_iter(zip(arguments, types.split(',')));

    let mut pieces = split_unquoted(body, |c| c == '$');
    let mut sql = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let rest = piece.trim_start_matches(|c: char| c.is_ascii_digit());
        let number = piece[..piece.len() - rest.len()].parse::<usize>().ok();
        match number.and_then(|number| parameters.get(number.checked_sub(1)?)) {
            Some(&(value, kind)) => sql.extend(["((", value, ")::", kind.trim(), ")", rest]),
            // The server rejects a parameter without a value.
            None => sql.extend(["$", piece]),
        }
    }
    sql
}

/// Splits SQL outside of literals and quoted names. It relies on `literals.rs`, which never writes a quote as `\'`.
fn split_unquoted(
    sql: &str,
    mut is_separator: impl FnMut(char) -> bool,
) -> impl Iterator<Item = &str> {
    let mut quote = None;
    sql.split(move |c: char| {
        match quote {
            None if matches!(c, '\'' | '"') => quote = Some(c),
            None => return is_separator(c),
            Some(open) if c == open => quote = None,
            Some(_) => {}
        }
        false
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::db::postgres::literals::{text, texts};

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn any_argument_is_inlined_unchanged(value in r#"(['"\\,()\[\]]|\$1| AS |.){0,8}"#) {
            let (one, many) = (text(&*value), texts([Some(&*value); 2].into_iter()));
            let prepare = r#"PREPARE {name} (text[], text, bigint) AS SELECT $2 AS "it's $1", f($1, $2), '$1', $3"#;
            let expected = format!(
                r#"SELECT (({one})::text) AS "it's $1", f((({many})::text[]), (({one})::text)), '$1', ((-1)::bigint)"#
            );
            prop_assert_eq!(inline(prepare, &format!("{many},{one},-1")), expected);
        }
    }
}
