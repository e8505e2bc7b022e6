//! The statements that a session prepares with PREPARE. Their SQL is in `sql/postgres`.

use super::dialect::PostgresSql;
use crate::db::sql::Template;

/// A statement that a session prepares when it first needs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Prepared {
    Claim,
    ClaimMany,
    History,
    HistoryMany,
    LeasedHistory,
    LeasedHistoryMany,
    Existing,
    Fence,
    FenceMany,
    Lease,
    Done,
    Response,
}

impl Prepared {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Claim => "inbox_claim",
            Self::ClaimMany => "inbox_claim_many",
            Self::History => "inbox_history",
            Self::HistoryMany => "inbox_history_many",
            Self::LeasedHistory => "inbox_leased_history",
            Self::LeasedHistoryMany => "inbox_leased_history_many",
            Self::Existing => "inbox_existing",
            Self::Fence => "inbox_fence",
            Self::FenceMany => "inbox_fence_many",
            Self::Lease => "inbox_lease",
            Self::Done => "inbox_done",
            Self::Response => "inbox_response",
        }
    }

    /// Returns the PREPARE statement.
    pub(super) const fn template(self, sql: &PostgresSql) -> &Template {
        match self {
            Self::Claim => &sql.claim,
            Self::ClaimMany => &sql.claim_many,
            Self::History => &sql.history,
            Self::HistoryMany => &sql.history_many,
            Self::LeasedHistory => &sql.leased_history,
            Self::LeasedHistoryMany => &sql.leased_history_many,
            Self::Existing => &sql.existing,
            Self::Fence => &sql.fence,
            Self::FenceMany => &sql.fence_many,
            Self::Lease => &sql.lease,
            Self::Done => &sql.done,
            Self::Response => &sql.response,
        }
    }
}
