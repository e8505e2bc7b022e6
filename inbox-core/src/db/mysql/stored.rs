//! Stored messages on MariaDB and MySQL: the shared SQL does it all.

use sqlx::MySql;

use crate::db::stored::lease::Leasing;
use crate::db::stored::notify::Notifying;
use crate::db::stored::order::Advancing;

impl Leasing for MySql {}
impl Advancing for MySql {}
impl Notifying for MySql {}
