//! The consumers that an action affects. Several services can share the tables, so operators must see and choose them.

use inbox_runtime::InboxDatabase;
use inbox_runtime::admin::{Admin, AdminError, Filter};

use super::action::Action;
use crate::format::list;

impl Action {
    /// Returns `true` if `Admin` would reject the action with [`AdminError::NoConsumer`].
    pub(super) fn lacks_consumer(&self) -> bool {
        self.filter()
            .is_some_and(|filter| !filter.names_consumers())
    }

    /// Lets a bulk action without a consumer affect all of them.
    pub(super) fn allow_all_consumers(&mut self) {
        if let Self::ReplayAll(filter)
        | Self::ForceReplayAll(filter)
        | Self::DiscardAll(filter)
        | Self::ForgetAll(filter)
        | Self::RetryAllNow(filter)
        | Self::Rerun { filter, .. }
        | Self::Erase(filter)
        | Self::Purge(filter) = self
        {
            *filter = filter.clone().all_consumers();
        }
    }

    /// Names the consumers of the messages that the action selects, for its confirmation prompt.
    pub(super) async fn affected_consumers<Db: InboxDatabase>(
        &self,
        admin: &Admin<Db>,
    ) -> Result<Option<String>, AdminError> {
        let name = match self {
            Self::Rows(action, ids) => return action.affected_consumers(admin, ids).await,
            _ => match self.filter() {
                Some(filter) if filter.selected_consumer().is_none() => {
                    let all = admin.consumers().await?;
                    let names = list(all.iter().map(|consumer| consumer.name.as_str()));
                    return Ok(Some(format!("all consumers ({names})")));
                }
                filter => filter.and_then(Filter::selected_consumer),
            },
        };
        Ok(name.map(|name| format!("consumer `{name}`")))
    }

    pub(super) const fn filter(&self) -> Option<&Filter> {
        match self {
            Self::ReplayAll(filter)
            | Self::ForceReplayAll(filter)
            | Self::DiscardAll(filter)
            | Self::ForgetAll(filter)
            | Self::RetryAllNow(filter)
            | Self::DeadLetterAll(filter)
            | Self::Rerun { filter, .. }
            | Self::Erase(filter)
            | Self::Purge(filter) => Some(filter),
            _ => None,
        }
    }
}
