//! Runs the count as it is built with the other tests: other features of the dependencies give other numbers.

use std::process::Command;

mod slow {
    use super::*;

    #[test]
    fn the_instructions_for_each_message_are_within_their_bounds() {
        let status = Command::new(env!("CARGO_BIN_EXE_inbox-instructions"))
            .args(std::env::var_os("INBOX_BLESS").map(|_| "--renew"))
            .status();
        assert!(status.expect("the count does not start").success());
    }
}
