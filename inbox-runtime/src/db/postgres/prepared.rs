//! The statements that a session prepares with PREPARE. Their SQL is in `sql/postgres`.

use super::dialect::PostgresSql;
use crate::db::driver::templates::Template;

/// A statement that a session prepares when it first needs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Prepared {
    Claim,
    ClaimMany,
    ClaimTimed,
    Watermark,
    Claimed,
    Fence,
    BeginBookkeeping,
    EndBookkeeping,
    History,
    Existing,
    Response,
    LeaseSettings,
    Lease,
    Done,
}

impl Prepared {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Claim => "inbox_claim",
            Self::ClaimMany => "inbox_claim_many",
            Self::ClaimTimed => "inbox_claim_timed",
            Self::Watermark => "inbox_watermark",
            Self::Claimed => "inbox_claimed",
            Self::Fence => "inbox_fence",
            Self::BeginBookkeeping => "inbox_begin_bookkeeping",
            Self::EndBookkeeping => "inbox_end_bookkeeping",
            Self::History => "inbox_history",
            Self::Existing => "inbox_existing",
            Self::Response => "inbox_response",
            Self::LeaseSettings => "inbox_lease_settings",
            Self::Lease => "inbox_lease",
            Self::Done => "inbox_done",
        }
    }

    /// Returns the PREPARE statement.
    pub(super) const fn template(self, sql: &PostgresSql) -> &Template {
        match self {
            Self::Claim => &sql.claim,
            Self::ClaimMany => &sql.claim_many,
            Self::ClaimTimed => &sql.claim_timed,
            Self::Watermark => &sql.prepared_watermark,
            Self::Claimed => &sql.claimed,
            Self::Fence => &sql.fence,
            Self::BeginBookkeeping => &sql.begin_bookkeeping,
            Self::EndBookkeeping => &sql.end_bookkeeping,
            Self::History => &sql.history,
            Self::Existing => &sql.existing,
            Self::Response => &sql.response,
            Self::LeaseSettings => &sql.lease_settings,
            Self::Lease => &sql.lease,
            Self::Done => &sql.done,
        }
    }
}
