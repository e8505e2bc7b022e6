//! The ids of the rows that operators act on. Each table counts from 1, so the same number is valid in all of them.

use std::fmt;

macro_rules! row_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        ///
        /// It is displayed and serialized as a number, and converts to and from `i64`.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
        pub struct $name(pub(crate) i64);

        impl From<i64> for $name {
            fn from(id: i64) -> Self {
                Self(id)
            }
        }

        impl From<$name> for i64 {
            fn from(id: $name) -> Self {
                id.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

row_id! {
    /// The row id of a dead letter.
    ///
    /// # Examples
    ///
    /// The methods for another table do not accept it:
    ///
    /// ```compile_fail,E0277
    /// # use inbox_runtime::admin::{Admin, DeadLetterEntry};
    /// # async fn example(admin: Admin<sqlx::Postgres>, letter: DeadLetterEntry) {
    /// admin.as_operator("ada").outbox().discard(letter.id).await;
    /// # }
    /// ```
    DeadLetterId
}

row_id! {
    /// The row id of a stored or parked message.
    WaitingId
}

row_id! {
    /// The row id of a message in the outbox.
    OutboxId
}
