//! Accepts changed id rules, as an operator or a developer would.

use inbox_runtime::admin::{Admin, Operator};
use inbox_runtime::config::BuildError;
use inbox_runtime::{InboxBuilder, InboxDatabase};

/// Runs the command at the end of each problem in `refused`.
pub async fn accept_ids<Db: InboxDatabase>(admin: &Admin<Db, Operator>, refused: &BuildError) {
    for problem in refused.problems() {
        let command = problem.split_once("inbox consumers accept-ids ");
        let mut arguments = command.expect(problem).1.split(' ');
        let (consumer, fingerprint) = (arguments.next().unwrap(), arguments.next().unwrap());
        admin.accept_ids(consumer, fingerprint).await.unwrap();
    }
}

/// Adds the line that each problem in `refused` offers for the builder.
pub fn with_offered_lines<Db: InboxDatabase>(
    builder: InboxBuilder<Db>,
    refused: &BuildError,
) -> InboxBuilder<Db> {
    refused.problems().iter().fold(builder, |builder, problem| {
        let line = problem.split_once(".accept_ids(").expect(problem).1;
        let parts = Vec::from_iter(line.split('"'));
        builder.accept_ids(parts[1], parts[3])
    })
}
