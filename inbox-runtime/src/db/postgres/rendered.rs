//! Compares the statements that are assembled from fragments with `sql/rendered.sql`.
//!
//! A fragment can be part of several statements, and the diff of a Rust file does not show which of them it changes.

use std::time::{Duration, UNIX_EPOCH};
use std::{env, fs};

use inbox_core::schema::Tables;
use sqlx::Postgres;

use super::partitions::move_needed_claims;
use super::retention::delete_batch;
use crate::db::driver::table_names::TableNames;
use crate::db::operations::counts::{select_blocked, select_moving};
use crate::db::operations::retention::{Expiry, PurgeBatch, PurgeTarget};
use crate::db::tables::outbox::poll::{OutboxPosition, select_work};
use crate::db::tables::position::Position;
use crate::db::tables::stored::Subscriptions;
use crate::db::tables::stored::oldest::{select_blocking, select_oldest, select_without_head};
use crate::db::tables::stored::poll::select_lanes;

const HEADER: &str = "\
-- The statements that `src/db` assembles from fragments, as PostgreSQL gets them for a consumer named `billing`.
-- A test writes this file, and the library does not read it. See README.md.
--
-- In the purge, $1 is the consumer, $2 its retention in seconds, $3 and $5 the time and offset at which the batch
-- starts, $4 the cutoff in microseconds since 1970, and $6 the size of the batch.
";

const WIDTH: usize = 119;

/// The words before which a long line is broken, from the weakest binding to the strongest.
const BREAKS: [&[&str]; 6] = [
    &[
        " UNION ",
        " SELECT ",
        " FROM ",
        " LEFT JOIN ",
        " WHERE ",
        " GROUP BY ",
        " ORDER BY ",
        " RETURNING ",
    ],
    &[", "],
    &[" THEN ", " ELSE "],
    &[" OR "],
    &[" AND "],
    &[" ON "],
];

fn statements() -> Vec<(&'static str, String)> {
    let tables = &TableNames::new::<Postgres>(&Tables::default(), "public");
    let (name, is_ours) = ("'billing'", "consumer_name = 'billing'");
    let time = UNIX_EPOCH + Duration::from_hours(500_000);
    let day = time..time + Duration::from_hours(24);
    let consumers = [Subscriptions {
        consumer: "billing".to_owned(),
        sources: ["orders".to_owned()].into(),
        types: [("payments".to_owned(), "Paid".to_owned())].into(),
        identifies: ["orders".to_owned()].into(),
    }];
    let purge = |rows| {
        let expiry = &Expiry {
            rows,
            consumer: (rows != PurgeTarget::Sent).then(|| "billing".to_owned()),
            retention: Duration::ZERO,
            margin: Duration::ZERO,
            read_at: time,
            held_since: None,
            has_partitions: false,
            without_last_ticks: String::new(),
        };
        let batch = PurgeBatch {
            expiry,
            cutoff: time,
            watermark: time,
            limit: 1_000,
            since: None,
            from: None,
        };
        delete_batch(tables, &batch)
    };
    vec![
        (
            "`select_lanes` polls for due messages",
            select_lanes::<Postgres>(tables, None, &consumers, Position::START),
        ),
        (
            "`select_work` polls the outbox",
            select_work::<Postgres>(&tables.outbox, "", OutboxPosition::default()),
        ),
        ("`delete_batch` purges claims", purge(PurgeTarget::Claims)),
        (
            "`delete_batch` purges discarded dead letters",
            purge(PurgeTarget::Discarded),
        ),
        (
            "`delete_batch` purges stored messages",
            purge(PurgeTarget::Stored),
        ),
        (
            "`delete_batch` purges step results",
            purge(PurgeTarget::Steps),
        ),
        ("`delete_batch` purges the outbox", purge(PurgeTarget::Sent)),
        (
            "`move_needed_claims` saves claims before their partition is dropped",
            move_needed_claims(tables, "billing", "expired_partition", &day),
        ),
        (
            "`select_moving` counts the due and running messages",
            select_moving::<Postgres>(tables, name),
        ),
        (
            "`select_blocked` counts the blocked keys and their messages",
            select_blocked::<Postgres>(tables, name),
        ),
        (
            "`select_oldest` finds the oldest unfinished messages",
            select_oldest::<Postgres>(tables, is_ours, vec![7, 8], &[8]),
        ),
        (
            "`select_blocking` finds a scheduled head that keeps others waiting",
            select_blocking::<Postgres>(tables, is_ours),
        ),
        (
            "`select_without_head` finds the ordering keys that have no head",
            select_without_head::<Postgres>(&tables.messages),
        ),
    ]
}

/// Appends `sql` as indented lines. It changes only white space.
fn lay_out(sql: &str, indent: usize, lines: &mut Vec<String>) {
    let sql = sql.trim();
    let line = format!("{:indent$}{sql}", "");
    if line.len() <= WIDTH {
        return lines.push(line);
    }
    let (mut outside, mut groups, mut open) = (Vec::new(), Vec::new(), Vec::new());
    for (at, character) in sql.char_indices() {
        match character {
            '(' => open.push(at + 1),
            ')' => groups.extend(open.pop().map(|start| start..at)),
            _ if open.is_empty() => outside.push(at),
            _ => {}
        }
    }
    for (level, words) in BREAKS.iter().enumerate() {
        let is_break = |at: &&usize| words.iter().any(|word| sql[**at..].starts_with(word));
        let ends = Vec::from_iter(outside.iter().filter(is_break).map(|at| at + 1));
        if ends.is_empty() {
            continue;
        }
        let mut start = 0;
        for end in ends.into_iter().chain([sql.len()]) {
            let hanging = if start > 0 && level > 0 { 4 } else { 0 };
            lay_out(&sql[start..end], indent + hanging, lines);
            start = end;
        }
        return;
    }
    let Some(longest) = groups.into_iter().max_by_key(ExactSizeIterator::len) else {
        return lines.push(line);
    };
    lay_out(&sql[..longest.start], indent, lines);
    lay_out(&sql[longest.clone()], indent + 4, lines);
    lay_out(&sql[longest.end..], indent, lines);
}

#[test]
fn the_rendered_statements_are_up_to_date() {
    let mut rendered = HEADER.to_owned();
    for (title, sql) in statements() {
        let sql = sql.replace("( ", "(").replace(" )", ")");
        let mut lines = Vec::new();
        lay_out(&sql, 0, &mut lines);
        rendered += &format!("\n-- {title}.\n{};\n", lines.join("\n"));
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/sql/rendered.sql");
    if env::var_os("INBOX_BLESS").is_some() {
        fs::write(path, &rendered).unwrap();
    }
    assert!(
        fs::read_to_string(path)
            .unwrap()
            .lines()
            .eq(rendered.lines()),
        "a statement has changed: run this test with INBOX_BLESS=1, and review the diff of {path}"
    );
}
