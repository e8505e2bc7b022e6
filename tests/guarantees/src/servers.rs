//! Dedicated servers that a test can crash, pause and reconfigure.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::environment::{environment, unique};

/// The server of one test. Dropping it kills and deletes the server, unless it was [lent](Self::lent).
#[derive(Debug)]
pub struct OwnServer {
    name: &'static str,
    script: String,
    folder: PathBuf,
    settings: Option<(&'static str, &'static str)>,
    is_lent: bool,
}

impl OwnServer {
    /// Starts one of the servers that `tests/services` supports.
    #[must_use]
    pub fn start(name: &'static str) -> Self {
        Self::with(name, None)
    }

    /// Starts a server with an environment variable for `tests/services`, such as `RABBITMQ_EXTRA_CONF`.
    #[must_use]
    pub fn start_with(name: &'static str, variable: &'static str, value: &'static str) -> Self {
        Self::with(name, Some((variable, value)))
    }

    fn with(name: &'static str, settings: Option<(&'static str, &'static str)>) -> Self {
        let server = Self {
            name,
            script: environment("INBOX_TEST_SERVICES"),
            folder: std::env::temp_dir().join(unique("inbox-server")),
            settings,
            is_lent: false,
        };
        server.again();
        server
    }

    /// Takes exclusive use of a server that already runs in `folder`. The program that started it must delete it.
    #[must_use]
    pub fn lent(name: &'static str, folder: impl Into<PathBuf>) -> Self {
        Self {
            name,
            script: environment("INBOX_TEST_SERVICES"),
            folder: folder.into(),
            settings: None,
            is_lent: true,
        }
    }

    /// Restarts the server after [`stop`](Self::stop) or [`crash`](Self::crash), with the same port and data.
    pub fn again(&self) {
        self.command("start");
    }

    /// Kills the server, and restarts it with a new value of an environment variable.
    pub fn restart_with(&mut self, variable: &'static str, value: &'static str) {
        self.crash();
        self.settings = Some((variable, value));
        self.again();
    }

    /// Shuts the server down gracefully.
    pub fn stop(&self) {
        self.command("stop");
    }

    /// Kills the server.
    pub fn crash(&self) {
        self.command("crash");
    }

    /// Kills the server and deletes its data. [`again`](Self::again) then starts an empty server on the same port.
    pub fn erase(&self) {
        self.command("erase");
    }

    /// Suspends the server's processes. Connections stay open.
    pub fn pause(&self) {
        self.command("pause");
    }

    /// Undoes [`pause`](Self::pause).
    pub fn resume(&self) {
        self.command("resume");
    }

    /// Returns the server's value of an address variable, such as `POSTGRES_URL`.
    #[must_use]
    pub fn url(&self, variable: &str) -> String {
        // The script's output is shell-quoted, so a shell must parse it.
        let output = Command::new("bash")
            .arg("-c")
            .arg(r#"unset "$2"; eval "$("$0" env "$1")"; printf %s "${!2}""#)
            .arg(&self.script)
            .arg(&self.folder)
            .arg(variable)
            .output()
            .expect("no bash");
        let url = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(!url.is_empty(), "{} has no {variable}", self.name);
        url
    }

    fn command(&self, verb: &str) {
        self.run(verb, &[self.name]);
    }

    /// Runs `tests/services VERB DIR ARGUMENTS...`.
    pub fn run(&self, verb: &str, arguments: &[&str]) {
        let output = Command::new(&self.script)
            .arg(verb)
            .arg(&self.folder)
            .args(arguments)
            .envs(self.settings)
            .stdin(Stdio::null())
            .output()
            .expect("failed to run tests/services");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{verb} {arguments:?}: {said}");
    }
}

impl Drop for OwnServer {
    fn drop(&mut self) {
        if self.is_lent {
            return;
        }
        let _ = Command::new(&self.script)
            .arg("destroy")
            .arg(&self.folder)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status();
    }
}
