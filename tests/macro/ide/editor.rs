//! Sends an editor's requests to rust-analyzer, and converts the responses for the tests.

use crate::markup::{Mark, Marked, Place};
use crate::server::{Server, uri};
use crate::shop::{self, PRELUDE};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;

const ANALYZER: &str = "bin/rust-analyzer";

/// How many times to send a request that makes the server panic.
const ATTEMPTS: usize = 3;

/// The required toolchain components. Without the standard library's source, rust-analyzer cannot resolve `Result` or
/// `compile_error!`.
const COMPONENTS: [(&str, &str); 2] = [
    ("rust-analyzer", ANALYZER),
    ("rust-src", "lib/rustlib/src/rust/library"),
];

/// A rust-analyzer session with one crate's `lib.rs` open.
pub struct Editor {
    server: Server,
    document: String,
    version: u64,
}

impl std::fmt::Debug for Editor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Editor")
            .field("document", &self.document)
            .finish_non_exhaustive()
    }
}

impl Editor {
    /// Writes the crate into `folder` and opens it.
    ///
    /// # Errors
    ///
    /// Returns an error if a toolchain component is missing or rust-analyzer fails.
    pub fn open(folder: &Path) -> Result<Self, String> {
        let toolchain = toolchain()?;
        let root =
            shop::write(folder).map_err(|error| format!("cannot write the crate: {error}"))?;
        let settings = json!({
            "cachePriming": { "enable": false },
            "cargo": { "sysroot": toolchain },
            "checkOnSave": false,
            // "Unresolved" diagnostics count as experimental.
            "diagnostics": { "experimental": { "enable": true } },
        });
        let server = Server::start(&toolchain.join(ANALYZER), &root, settings)?;
        let mut editor = Self {
            server,
            document: uri(&root.join("src/lib.rs")),
            version: 1,
        };
        let document = json!({
            "uri": editor.document, "languageId": "rust", "version": 1, "text": PRELUDE,
        });
        editor
            .server
            .notify("textDocument/didOpen", &json!({ "textDocument": document }))?;
        Ok(editor)
    }

    /// Replaces the text after the crate's imports and types.
    fn write(&mut self, text: &str) -> Result<(), String> {
        self.version += 1;
        self.server.notify(
            "textDocument/didChange",
            &json!({
                "textDocument": { "uri": self.document, "version": self.version },
                "contentChanges": [{ "text": format!("{PRELUDE}{text}") }],
            }),
        )
    }

    fn ask(&mut self, method: &str, text: &Marked) -> Result<Value, String> {
        let mut parameters = json!({ "textDocument": { "uri": self.document } });
        if let Some(cursor) = text.cursor {
            let line = cursor.line + prelude_lines();
            parameters["position"] = json!({ "line": line, "character": cursor.column });
        }
        // rust-analyzer occasionally fails an internal assertion in its query cache ("changed_at"). Users do not
        // notice, because an editor repeats the request at the next keystroke.
        let mut failure = String::new();
        for _ in 0..ATTEMPTS {
            self.write(&text.source)?;
            match self.server.request(method, &parameters) {
                Err(error) if error.contains("request handler panicked") => failure = error,
                answer => return answer,
            }
        }
        Err(failure)
    }

    /// Returns the completions at the cursor.
    ///
    /// # Errors
    ///
    /// Returns an error if rust-analyzer fails.
    pub fn completion(&mut self, text: &Marked) -> Result<Vec<String>, String> {
        let answer = self.ask("textDocument/completion", text)?;
        let items = answer["items"].as_array().or(answer.as_array());
        let name = |item: &Value| {
            let label = item["label"].as_str().unwrap_or_default();
            let is_name = |c: char| c.is_alphanumeric() || c == '_';
            label.chars().take_while(|c| is_name(*c)).collect()
        };
        Ok(items.into_iter().flatten().map(name).collect())
    }

    /// Returns the hover text at the cursor.
    ///
    /// # Errors
    ///
    /// Returns an error if rust-analyzer fails.
    pub fn hover(&mut self, text: &Marked) -> Result<String, String> {
        let answer = self.ask("textDocument/hover", text)?;
        Ok(answer["contents"]["value"]
            .as_str()
            .unwrap_or_default()
            .to_owned())
    }

    /// Returns the targets of "go to definition" at the cursor.
    ///
    /// # Errors
    ///
    /// Returns an error if rust-analyzer fails.
    pub fn definition(&mut self, text: &Marked) -> Result<Vec<Mark>, String> {
        let answer = self.ask("textDocument/definition", text)?;
        let targets = answer.as_array().into_iter().flatten();
        targets
            .map(|target| {
                if target["uri"] == self.document {
                    Ok(mark(target, String::new()))
                } else {
                    Err(format!("the definition is elsewhere: {target}"))
                }
            })
            .collect()
    }

    /// Returns the first line of each diagnostic.
    ///
    /// # Errors
    ///
    /// Returns an error if rust-analyzer fails.
    pub fn diagnostics(&mut self, text: &Marked) -> Result<Vec<Mark>, String> {
        let answer = self.ask("textDocument/diagnostic", text)?;
        let Some(items) = answer["items"].as_array() else {
            return Err(format!("not a list of diagnostics: {answer}"));
        };
        let headline = |item: &Value| {
            let message = item["message"].as_str().unwrap_or_default();
            message.lines().next().unwrap_or_default().to_owned()
        };
        Ok(items
            .iter()
            .map(|item| mark(item, headline(item)))
            .collect())
    }
}

fn mark(found: &Value, message: String) -> Mark {
    let range = &found["range"];
    Mark {
        start: place(&range["start"]),
        end: place(&range["end"]),
        message,
    }
}

fn place(position: &Value) -> Place {
    let number = |value: &Value| {
        value
            .as_u64()
            .and_then(|number| usize::try_from(number).ok())
            .unwrap_or_default()
    };
    Place {
        line: number(&position["line"]).wrapping_sub(prelude_lines()),
        column: number(&position["character"]),
    }
}

fn prelude_lines() -> usize {
    PRELUDE.lines().count()
}

/// Returns the directory of the toolchain under test: `INBOX_IDE_TOOLCHAIN`, or else the active toolchain.
fn toolchain() -> Result<PathBuf, String> {
    let sysroot = match std::env::var_os("INBOX_IDE_TOOLCHAIN") {
        Some(folder) => PathBuf::from(folder),
        None => {
            let asked = Command::new("rustc").args(["--print", "sysroot"]).output();
            let output = asked.map_err(|error| format!("cannot start rustc: {error}"))?;
            PathBuf::from(String::from_utf8_lossy(&output.stdout).trim())
        }
    };
    for (component, file) in COMPONENTS {
        if !sysroot.join(file).exists() {
            return Err(format!(
                "the toolchain {} has no {component}\n  help: `tests/run --extended --test ide` installs a separate toolchain that has it",
                sysroot.display()
            ));
        }
    }
    Ok(sysroot)
}
