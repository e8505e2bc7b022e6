//! The settings that all processes must agree on, which each one records in the database when it starts: id rules,
//! retention, standbys, the outbox's broker and the namespace.

pub(crate) mod broker_risks;
mod consumers;
mod id_rules;
mod namespace;
mod owners;
mod receiving;
mod relay;
mod renames;
mod risks;
mod usage;

pub(crate) use consumers::{ConsumerRecords, NotRegistered};
pub(crate) use id_rules::FINGERPRINT_DIGITS;
pub(crate) use namespace::recorded_namespace;
pub(crate) use owners::{foreign_consumers, other_tables};
pub(crate) use relay::{check_broker, record_broker};
pub(crate) use risks::{DatabaseRisks, is_new_installation, recheck_interval, report_risks};
