//! Runs the counter as it is built with the other tests, because different dependency features change the counts.

use std::process::Command;

mod slow {
    use super::*;

    #[test]
    fn the_instructions_for_each_message_are_within_their_bounds() {
        let status = Command::new(env!("CARGO_BIN_EXE_inbox-instructions"))
            .args(std::env::var_os("INBOX_BLESS").map(|_| "--renew"))
            .status();
        assert!(status.expect("failed to start the counter").success());
    }
}
