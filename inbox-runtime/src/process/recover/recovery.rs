//! The hook through which a caller decides what becomes of a message that has failed.

use async_trait::async_trait;

use super::policy::Action;
use crate::db::{InboxDatabase, Session};
use crate::process::connection::Connection;
use crate::process::failure::{Blocked, Failure};
use crate::process::group::Group;
use crate::process::outcome::Outcome;

/// Ends the pass of a message that has failed alone in its group. No commit is in doubt by then.
#[async_trait]
pub(crate) trait Recovery<Db: InboxDatabase>: Send {
    /// Handles a message whose handler ran and was rolled back. `action` is the decision of the failure policy.
    async fn failed(
        &mut self,
        conn: &mut Connection<'_, Db>,
        group: &mut Group<'_, Db>,
        action: Action,
        failure: &Failure,
    ) -> Outcome;

    /// Handles a message that must not run. `session` still holds its claim.
    async fn blocked(
        &mut self,
        conn: &mut Connection<'_, Db>,
        group: &mut Group<'_, Db>,
        why: Blocked,
        session: Session<Db>,
    ) -> Outcome;

    /// Handles a message whose id is known with another payload.
    async fn collision(
        &mut self,
        conn: &mut Connection<'_, Db>,
        group: &mut Group<'_, Db>,
    ) -> Outcome;
}
