//! Steps that wait for a rate limit. The runtime gives out the permits.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::steps::{StepLimit, Steps};
use crate::database::Database;

/// Runs steps under a rate limit. Returned by [`Steps::limited`], which has an example.
#[derive(Debug)]
#[must_use = "the limit applies only to the steps that are run through this value"]
pub struct LimitedSteps<'s, Db: Database> {
    steps: &'s Steps<Db>,
    limit: &'s str,
    key: Option<&'s str>,
}

impl<Db: Database> Clone for LimitedSteps<'_, Db> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<Db: Database> Copy for LimitedSteps<'_, Db> {}

impl<Db: Database> Steps<Db> {
    /// Returns a handle whose steps take a permit from the named rate limit before they make their call.
    ///
    /// Declare the limit with the builder's `rate_limit`, or in the settings. If it is unknown, the message waits
    /// without using an attempt, and an alert names the limit. All processes that use the same inbox tables share its
    /// permits, and a step with a stored result needs none.
    ///
    /// The wait costs no attempt, holds no connection, and does not count toward the handler's timeout. For a wait of
    /// more than a moment, the handler is dropped, and its message waits in the database. The handler then runs from its
    /// first line again, and its completed steps return their stored results. It waits in memory instead while another of
    /// its calls is running, or if starting again would repeat a failed call or read many results.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// # async fn void_payment(_: String) -> Result<(), HandlerError> { Ok(()) }
    /// # async fn example(steps: Steps<sqlx::Postgres>) -> Result<(), HandlerError> {
    /// steps.limited("provider").run("void", |key| void_payment(key)).await?;
    /// # Ok(()) }
    /// ```
    pub const fn limited<'s>(&'s self, limit: &'s str) -> LimitedSteps<'s, Db> {
        LimitedSteps {
            steps: self,
            limit,
            key: None,
        }
    }
}

impl<'s, Db: Database> LimitedSteps<'s, Db> {
    /// Applies the limit's rate to each `key` separately, such as a tenant, or a shop's account at the service.
    ///
    /// Keys are not declared, and one that is idle takes no room. The steps without a key count as one more key.
    /// [`throttled`](crate::HandlerError::throttled) holds only the key of the attempt's last call that failed. Operators
    /// see the key during such a hold, so do not use a secret.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// # async fn pay_out(_: String) -> Result<(), HandlerError> { Ok(()) }
    /// # async fn example(steps: Steps<sqlx::Postgres>, shop: String) -> Result<(), HandlerError> {
    /// steps.limited("provider").key(&shop).run("payout", |key| pay_out(key)).await?;
    /// # Ok(()) }
    /// ```
    pub const fn key(self, key: &'s str) -> Self {
        Self {
            key: Some(key),
            ..self
        }
    }
}

impl<Db: Database> LimitedSteps<'_, Db> {
    /// Runs a step like [`Steps::run`], but waits for a permit before `call`.
    ///
    /// # Errors
    ///
    /// Returns the error of `call`. Repeating the call takes another permit.
    ///
    /// # Cancel safety
    ///
    /// See [`Steps::run`]. A permit that was already taken goes unused.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// # async fn charge_card(_: String, _: i64) -> Result<String, HandlerError> { Ok(String::new()) }
    /// # async fn example(steps: Steps<sqlx::Postgres>) -> Result<(), HandlerError> {
    /// let receipt: String = steps.limited("provider").run("charge", |key| charge_card(key, 4200)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn run<T, E, Call>(
        self,
        name: &str,
        call: impl FnOnce(String) -> Call,
    ) -> Result<T, E>
    where
        T: Serialize + DeserializeOwned,
        Call: Future<Output = Result<T, E>>,
    {
        let limit = StepLimit {
            name: self.limit.to_owned(),
            key: self.key.map(str::to_owned),
        };
        self.steps.run_under(Some(limit), name, call).await
    }

    /// Runs a step like [`Steps::run_caching_error`], but waits for a permit before `call`.
    ///
    /// # Errors
    ///
    /// Returns the error of the first call, on this attempt and every later one.
    ///
    /// # Cancel safety
    ///
    /// See [`run`](Self::run).
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// # async fn send_sms(_: String) -> Result<(), String> { Ok(()) }
    /// # async fn example(steps: Steps<sqlx::Postgres>) {
    /// let sent = steps.limited("sms").run_caching_error("notify", |key| send_sms(key)).await;
    /// # }
    /// ```
    pub async fn run_caching_error<T, E, Call>(
        self,
        name: &str,
        call: impl FnOnce(String) -> Call,
    ) -> Result<T, E>
    where
        T: Serialize + DeserializeOwned,
        E: Serialize + DeserializeOwned,
        Call: Future<Output = Result<T, E>>,
    {
        let call = |key| async { Ok(call(key).await) };
        self.run(name, call).await?
    }
}
