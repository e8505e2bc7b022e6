//! Stored messages on SQLite: the shared SQL does it all.

use sqlx::Sqlite;

use crate::db::stored::lease::Leasing;
use crate::db::stored::notify::Notifying;
use crate::db::stored::order::Advancing;
use crate::db::stored::receipt::Storing;

impl Storing for Sqlite {}
impl Leasing for Sqlite {}
impl Advancing for Sqlite {}
impl Notifying for Sqlite {}
