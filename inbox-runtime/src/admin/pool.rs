//! `Admin` cannot know whether a pooler shares its server sessions with other programs, so it leaves nothing on them.

use std::sync::Arc;

use sqlx::{Connection, Database, Pool};

use crate::connection::is_full;
use crate::db::{Uncached, without_statement_cache};

/// A pool that can be used only [without the statement cache](without_statement_cache).
pub(super) struct UncachedPool<Db: Database>(Pool<Db>);

impl<Db: Database> UncachedPool<Db> {
    pub(super) const fn new(pool: Pool<Db>) -> Self {
        Self(pool)
    }

    pub(super) fn connect_options(&self) -> Arc<<Db::Connection as Connection>::Options> {
        self.0.connect_options()
    }

    /// Returns `true` if a request for another connection would have to wait.
    pub(super) fn is_exhausted(&self) -> bool {
        is_full(&self.0)
    }

    pub(super) fn with<'a, F: Future + Send + 'a>(
        &'a self,
        work: impl FnOnce(&'a Pool<Db>) -> F,
    ) -> Uncached<'a, F::Output> {
        without_statement_cache(work(&self.0))
    }
}

impl<Db: Database> Clone for UncachedPool<Db> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}
