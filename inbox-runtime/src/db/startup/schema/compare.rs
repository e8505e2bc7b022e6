//! Reports each difference between a table's actual and required shape as one sentence.

use inbox_core::schema::{TableKind, Tables};

use super::actual::{Catalog, Column, Index, Table, bare};
use super::expected::{Content, ExpectedTable, Filled, expected_tables};
use crate::db::driver::dialect::list;
use crate::db::startup::inspect::{Finding, some_of};
use crate::db::startup::version::{VERSION, too_new, unmet_version};

const RUN_MIGRATIONS: &str = "run `inbox migrate` or add `.migrate_on_start()`";

pub(crate) async fn check_tables<Db: Catalog>(
    conn: &mut Db::Connection,
    tables: &Tables,
    schema: &str,
    has_distributed_claims: bool,
) -> sqlx::Result<Vec<Finding>> {
    let (mut findings, mut missing) = (Vec::new(), Vec::new());
    let all_expected = expected_tables(tables);
    let names = all_expected.each_ref().map(|expected| expected.name);
    let mut actual = Db::describe(conn, schema, &names).await?;
    for expected in all_expected {
        let earlier = findings.len();
        let sentence = |end: String| format!("the table {:?} {end}", expected.name);
        let problems = match actual.remove(expected.name) {
            None => {
                missing.push(expected.name);
                continue;
            }
            Some(Err(kind)) => vec![format!(
                "is {kind}, but the inbox needs a plain table; convert it, or choose another table with `.tables(..)`"
            )],
            Some(Ok(mut table)) => {
                // That column follows from the message id, so it makes no difference to a key.
                if has_distributed_claims && expected.name == tables.name(TableKind::Processed) {
                    table.columns.retain(|column| column.name != "tenant");
                    for index in &mut table.indexes {
                        index.parts.retain(|part| part != "tenant");
                    }
                }
                findings.extend(
                    slow_purge(&expected, &table)
                        .map(sentence)
                        .map(Finding::warning),
                );
                if let Some(text) = missing_privileges(&expected, &table).map(sentence) {
                    findings.push(match table.denied.iter().any(|it| it == "SELECT") {
                        true => Finding::problem(text),
                        false => Finding::cannot_write(text),
                    });
                }
                problems::<Db>(&expected, &table)
            }
        };
        findings.extend(problems.into_iter().map(sentence).map(Finding::problem));
        if expected.name == tables.name(TableKind::Migrations) && findings.len() == earlier {
            let table = Db::quoted_table(&tables.clone().schema(schema), TableKind::Migrations);
            // The other findings would mislead: a column that the later release has dropped makes a table look too old.
            if let Some(required) = unmet_version::<Db>(conn, &table).await? {
                return Ok(vec![Finding::problem(too_new(required, VERSION))]);
            }
        }
    }
    let symptom = match &*missing {
        [] => return Ok(findings),
        [one] => format!("the table {one:?} does not exist"),
        several => format!(
            "the tables {} do not exist",
            list(several, |it| format!("{it:?}"))
        ),
    };
    let text = match advise_on_other_schemas::<Db>(conn, schema, &missing).await? {
        Some(advice) => format!(
            "{symptom} in the schema `{schema}`, {advice}. Only for a new inbox, {RUN_MIGRATIONS}"
        ),
        None => format!("{symptom}; if this is the right database, {RUN_MIGRATIONS}"),
    };
    findings.insert(0, Finding::problem(text));
    Ok(findings)
}

/// Returns a clause that names the other schemas with these tables, if there are any.
///
/// This is never a reason to refuse, because a schema for each test or tenant is correct.
pub(in crate::db) async fn advise_on_other_schemas<Db: Catalog>(
    conn: &mut Db::Connection,
    schema: &str,
    names: &[&str],
) -> sqlx::Result<Option<String>> {
    let others = Db::other_schemas(conn, schema, names).await?;
    let quoted = Vec::from_iter(others.iter().map(|it| format!("`{it}`")));
    Ok(some_of(&quoted).map(|others| {
        format!(
            "but tables with the same names exist in {others}. If those are this inbox's, select them or move them, as \
             the guide describes in \"Schema and table names\""
        )
    }))
}

fn problems<Db: Catalog>(expected: &ExpectedTable<'_>, table: &Table) -> Vec<String> {
    let mut problems = table.flaws.clone();
    let mut missing: Vec<_> = expected.columns.iter().map(|(name, ..)| *name).collect();
    for column in &table.columns {
        missing.retain(|name| *name != column.name);
        let problem = match expected
            .columns
            .iter()
            .find(|(name, ..)| *name == column.name)
        {
            Some(&(_, content, filled)) => {
                wrong_type::<Db>(column, content).or_else(|| wrongly_filled::<Db>(column, filled))
            }
            None => never_filled(column),
        };
        problems.extend(problem.map(|problem| format!("has a column {} {problem}", column.name)));
    }
    if !missing.is_empty() {
        problems.push(format!(
            "is older than this version: it has no column {}; {RUN_MIGRATIONS}",
            missing.join(", ")
        ));
    }
    // A key that is missing with its column is not a second problem.
    if !expected
        .keys
        .concat()
        .iter()
        .any(|part| missing.contains(part))
    {
        problems.extend(wrong_keys(expected, table));
    }
    if table.cascades {
        problems.push(
            "has a foreign key with ON DELETE CASCADE, which could delete rows that are still needed; drop that key"
                .to_owned(),
        );
    }
    problems
}

fn missing_privileges(expected: &ExpectedTable<'_>, table: &Table) -> Option<String> {
    let mut denied = table.denied.clone();
    denied.retain(|privilege| expected.privileges.contains(&privilege.as_str()));
    (!denied.is_empty()).then(|| {
        format!(
            "lacks privileges for the pool's user; grant {} on it",
            denied.join(", ")
        )
    })
}

fn wrong_type<Db: Catalog>(column: &Column, content: Content) -> Option<String> {
    let right = Db::type_for(content);
    if !Db::can_store(column, content) {
        return Some(format!(
            "of type {}, which would reject, truncate or change some values; make it {right}",
            column.type_name
        ));
    }
    let collation = column.loose_collation.as_ref()?;
    matches!(content, Content::Id(_)).then(|| {
        format!(
            "with the collation {collation}: values that differ in case, accents or trailing spaces could compare as \
             equal; make it {right}"
        )
    })
}

fn wrongly_filled<Db: Catalog>(column: &Column, filled: Filled) -> Option<String> {
    let default = column.default.as_deref();
    let remedy = match filled {
        Filled::WithSerial if !column.is_serial => {
            return Some(
                "that does not auto-increment; declare it as the migrations do".to_owned(),
            );
        }
        Filled::Sometimes if !column.is_nullable => {
            return Some(
                "that is NOT NULL, but some rows have no value for it; allow NULL".to_owned(),
            );
        }
        Filled::Sometimes if default.is_some() => "drop the default".to_owned(),
        Filled::ByDefault(literal) if default.map(bare) != Some(bare(literal)) => {
            format!("give it the default {literal}")
        }
        Filled::WithNow if !default.is_some_and(|default| Db::is_now(&default.to_lowercase())) => {
            format!("give it the default ({})", Db::CURRENT_TIME)
        }
        _ => return None,
    };
    let found = match default {
        Some(default) => &format!("with the default {default}"),
        None => "without a default",
    };
    Some(format!(
        "{found}: new rows could get a wrong value; {remedy}"
    ))
}

/// Checks a column that the user added.
fn never_filled(column: &Column) -> Option<String> {
    (!column.is_nullable && column.default.is_none() && !column.is_serial).then(|| {
        "that is NOT NULL, and that the inbox does not write; give it a default, or allow NULL"
            .to_owned()
    })
}

/// Checks that two rows conflict if and only if they have the same value for an expected key.
fn wrong_keys(expected: &ExpectedTable<'_>, table: &Table) -> Vec<String> {
    let mut found: Vec<_> = table
        .indexes
        .iter()
        .filter(|index| index.is_unique)
        .collect();
    let mut problems = Vec::new();
    for key in expected.keys {
        let is_it = |index: &&Index| {
            index.has_all(key)
                && index.parts.len() == key.len()
                && index.gap.is_none()
                && index.defect.is_none()
        };
        if found.iter().any(is_it) {
            continue;
        }
        let is_meant = |index: &&Index| key.iter().any(|column| index.has(column));
        let remedy = match found.iter().position(is_meant).map(|at| found.remove(at)) {
            Some(index) => format!("add one to replace {}", described(index)),
            None => "add one, as its primary key if it has none".to_owned(),
        };
        problems.push(format!(
            "has no unique key on ({}), which is needed to detect duplicates; {remedy}",
            key.join(", ")
        ));
    }
    for index in found {
        let is_implied = expected.keys.iter().any(|key| index.has_all(key))
            || table
                .columns
                .iter()
                .any(|column| column.never_repeats() && index.has(&column.name));
        if !is_implied || index.defect.is_some() {
            problems.push(format!(
                "has {}, which could reject a new row or treat it as a duplicate; drop it",
                described(index)
            ));
        }
    }
    problems
}

fn described(index: &Index) -> String {
    let flaw = index.defect.as_ref().or(index.gap.as_ref());
    format!(
        "the key {:?} that is on ({}){}",
        index.name,
        index.parts.join(", "),
        flaw.map(|flaw| format!(" and {flaw}")).unwrap_or_default()
    )
}

fn slow_purge(expected: &ExpectedTable<'_>, table: &Table) -> Option<String> {
    let time = expected.expires_by?;
    // On PostgreSQL, the migration's own index is partial, so a gap is no flaw here.
    let serves = |index: &Index| index.parts.iter().take(2).eq(["consumer_name", time]);
    (!table.indexes.iter().any(serves)).then(|| {
        format!(
            "has no index on (consumer_name, {time}), so the purge reads rows that it cannot delete; create the one \
             that `inbox migrate --print` shows"
        )
    })
}
