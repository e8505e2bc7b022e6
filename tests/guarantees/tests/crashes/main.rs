//! No message is lost or repeated when processes and servers stop, crash or hang.

#![allow(clippy::unwrap_used, clippy::expect_used)] // Any error should fail the test.

mod crash;
mod hand_written;
mod processes;
mod restore;
mod shutdown;
mod starts;
mod unknown_commit;

mod slow {
    mod crash_under_load;
    mod failover;
    mod mysql_replicas;
    mod outages;
    mod recorded_standbys;
    mod recovery;
    mod transaction_ids;
}
