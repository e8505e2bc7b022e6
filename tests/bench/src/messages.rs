//! The PostgreSQL measurements for new messages and for duplicates.

use std::sync::Arc;
use std::time::Duration;

use crate::database::{Database, Path};
use crate::framework::Mode;
use crate::options::Options;
use crate::results::Table;
use crate::stopwatch::Taken;
use crate::variant::{Setting, Variant};
use crate::workload::Work;
use crate::{Result, framework};

/// Keeps a message that is never acked from hanging the benchmark.
pub(crate) const TIME_LIMIT: Duration = Duration::from_secs(60);

/// Runs each variant with new messages and empty tables.
pub(crate) async fn new_ones(
    database: &mut Database,
    options: &Options,
    path: Path,
    concurrency: usize,
    variants: &[Variant],
) -> Result<Table> {
    let place = Place { path, concurrency };
    let messages = place.calibrated(database, options.seconds).await?;
    let title = format!("{}, concurrency {concurrency}", path.name());
    Table::of(title, options.rounds, &named(variants), async |variant| {
        place
            .run(database, variant, messages * variant.scale(path))
            .await
    })
    .await
}

/// Runs each variant with messages that were already processed.
pub(crate) async fn duplicates(
    database: &mut Database,
    options: &Options,
    path: Path,
    concurrency: usize,
) -> Result<Table> {
    let place = Place { path, concurrency };
    // A duplicate costs about half of a new message by hand, and much less than that in a batch.
    let messages = 4 * place.calibrated(database, options.seconds).await?;
    database.empty().await?;
    let work = Work::of(messages)?;
    let first = Place {
        path: Path::Direct,
        concurrency: 1,
    };
    let setting = first.setting(database, &work, 1).await?;
    in_time(framework::preloaded(&setting, Mode::Batches)).await?;
    setting.pool.close().await;

    let title = format!(
        "Duplicates only, {}, concurrency {concurrency}",
        path.name()
    );
    let variants = named(&Variant::DUPLICATES);
    Table::of(title, options.rounds, &variants, async |variant| {
        database.checkpoint().await?;
        work.rewind();
        let setting = place.setting(database, &work, 1).await?;
        let taken = in_time(variant.run(&setting)).await?;
        setting.pool.close().await;
        database.check(messages).await?;
        Ok(taken)
    })
    .await
}

pub(crate) fn named(variants: &[Variant]) -> Vec<(Variant, &'static str)> {
    variants
        .iter()
        .map(|variant| (*variant, variant.name()))
        .collect()
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Place {
    pub(crate) path: Path,
    pub(crate) concurrency: usize,
}

impl Place {
    /// The pool has `more` connections in addition to one per worker.
    pub(crate) async fn setting(
        self,
        database: &Database,
        work: &Arc<Work>,
        more: usize,
    ) -> Result<Setting> {
        let connections = u32::try_from(self.concurrency + more)?;
        Ok(Setting {
            pool: database.pool(self.path, connections).await?,
            place: database.place(self.path),
            work: Arc::clone(work),
            concurrency: self.concurrency,
            server: database.server(),
        })
    }

    /// Runs one variant with new messages and empty tables, and checks the result.
    async fn run(
        self,
        database: &mut Database,
        variant: Variant,
        messages: usize,
    ) -> Result<Taken> {
        database.empty().await?;
        let setting = self.setting(database, &Work::of(messages)?, 1).await?;
        let taken = in_time(variant.run(&setting)).await?;
        setting.pool.close().await;
        database.check(taken.messages).await?;
        Ok(taken)
    }

    /// Returns how many messages the baseline processes in that time. Also serves as a warm-up.
    pub(crate) async fn calibrated(self, database: &mut Database, seconds: f64) -> Result<usize> {
        let mut messages = 100 * self.concurrency;
        for _ in 0..2 {
            let taken = self.run(database, Variant::Pooled, messages).await?;
            messages = taken.messages_in(seconds);
        }
        Ok(messages)
    }
}

pub(crate) async fn in_time<T>(run: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(TIME_LIMIT, run)
        .await
        .map_err(|_| format!("not done after {TIME_LIMIT:?}"))?
}
