//! Accepts changed id rules, as an operator would.

use inbox_runtime::InboxDatabase;
use inbox_runtime::admin::{Admin, Operator};
use inbox_runtime::config::BuildError;

/// Runs the command at the end of each problem in `refused`.
pub async fn accept_ids<Db: InboxDatabase>(admin: &Admin<Db, Operator>, refused: &BuildError) {
    for problem in refused.problems() {
        let command = problem.split_once("inbox consumers accept-ids ");
        let mut arguments = command.expect(problem).1.split(' ');
        let (consumer, fingerprint) = (arguments.next().unwrap(), arguments.next().unwrap());
        admin.accept_ids(consumer, fingerprint).await.unwrap();
    }
}
