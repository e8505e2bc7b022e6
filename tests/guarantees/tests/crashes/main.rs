//! Processes and servers that stop, die or hang lose nothing and repeat nothing.

#![allow(clippy::unwrap_used, clippy::expect_used)] // What goes wrong here has to fail the test.

mod crash;
mod processes;
mod restore;
mod shutdown;
mod starts;
mod unknown_commit;

mod slow {
    mod ack_after_flush;
    mod crash_under_load;
    mod outages;
    mod recovery;
}
