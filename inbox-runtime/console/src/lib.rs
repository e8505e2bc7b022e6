//! The dashboard and the command-line tool for operators of an [`inbox_runtime`] service.
//!
//! Both show whether the service is keeping up, and find, replay and discard its messages. They need only its database.
//! They use nothing but the public [`Admin`](inbox_runtime::admin::Admin) API, so your own tools can do everything that
//! they do. See [Operating an inbox](inbox_runtime::guide::operating) in the guide.
//!
//! # The command-line tool
//!
//! ```sh
//! cargo install inbox-console --features cli --debug
//! DATABASE_URL=postgres://localhost/shop inbox status
//! ```
//!
//! The tool mostly waits for the database, so `--debug` skips optimization, which would take most of the build's time.
//!
//! - Bulk and irreversible commands show a count and ask for confirmation. They skip messages that fail or finish after
//!   the count was taken, unless the prompt says otherwise. In scripts, pass `--yes`.
//! - Run bulk commands near the database. Most take several round trips for each message, so from 50 ms away, 200
//!   messages can take minutes. Their transactions stay short, because deliveries wait for their locks.
//! - Every change is recorded in `inbox_audit` for 90 days, with the ids of up to ten of its messages. `inbox status`
//!   shows the latest changes, and the dashboard's audit log has all of them. To record another name than your login,
//!   pass `--by`.
//! - A list shows 50 rows, and says which `--after` continues it.
//! - `--since` and `--until` take an age, such as `1h`, a date in UTC, or a timestamp. To continue an interrupted
//!   `processed rerun`, repeat its `--rerun-id`, and give these options the timestamps that it printed, because `1h`
//!   would now select another period.
//! - `--json` prints one object, or one per line with `--watch`. Times are in RFC 3339, durations are in seconds, and
//!   unknown values are `null`.
//! - The exit status is 0 on success, and 2 if the command failed. It is 1 if something needs attention, an action was
//!   only partly done, or a change was not confirmed.
//! - Control characters are escaped. `inbox dead-letters show 7 --raw > file` writes the payload unchanged.
//! - Tables and the dashboard hide headers such as `authorization`, but `--json` does not.
//!
//! # The dashboard
//!
//! [`Dashboard`] is an axum 0.8 router. It shows payloads, so your application decides the [`Access`] of each request.
//!
//! ```
//! # use inbox_console::{Access, Dashboard};
//! # use inbox_runtime::{Inbox, InboxDatabase};
//! # #[derive(Clone)]
//! # struct User(String);
//! # fn example<Db: InboxDatabase>(inbox: &Inbox<Db>) -> axum::Router {
//! let dashboard = Dashboard::new(inbox.admin(), |request| match request.extensions.get() {
//!     Some(User(name)) => Access::Change(name.clone()),
//!     None => Access::Denied,
//! });
//! axum::Router::new().nest_service("/admin/inbox", dashboard.router::<()>())
//! # }
//! ```
//!
//! # Feature flags
//!
//! Only `postgres` is enabled by default. For another database, set `default-features = false` and enable its feature.
//! The dashboard is compiled here for each enabled database, instead of with every build of your application.
//!
//! | Feature | Enables |
//! |---|---|
//! | `postgres` | PostgreSQL |
//! | `mysql` | MariaDB and MySQL |
//! | `sqlite` | SQLite |
//! | `cli` | The `inbox` binary, with all three databases and TLS |
#![cfg_attr(not(feature = "cli"), expect(dead_code))]

// The CLI and the dashboard share their tables and actions. Text from a message is escaped only when it is displayed,
// so each of the two does its own escaping. Other services may share the tables, so a bulk action needs a consumer or
// `all_consumers`.
mod action;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod cli;
mod dashboard;
mod format;
mod found;
mod listed;
mod moment;
mod outcome;
mod queries;
mod rows;
mod scope;
mod table;
mod tables;

pub use dashboard::{Access, Dashboard};
