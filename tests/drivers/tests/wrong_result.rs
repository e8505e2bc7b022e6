//! Must not compile. `tests/drivers/run` checks that the compiler's error says what to write.

use inbox_drivers::Result;
use inbox_lend::lend;
use inbox_runtime::Tx;

pub async fn handler(tx: &mut Tx<sqlx09::Postgres>) -> Result {
    lend(tx, async |url| sqlx::PgPool::connect(&url).await.map(drop)).await
}
