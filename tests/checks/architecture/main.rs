//! Fails on an import cycle, and on an import against the layers in `ARCHITECTURE.md`.
//!
//! The tables in the documentation are the only list of layers, so they cannot get out of date.

#![allow(clippy::unwrap_used, clippy::expect_used)] // Any error should fail the test.

mod imports;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::imports::{Imports, Name};

/// The traits in this module name the types of the storage layer, whose shared code calls the traits.
const EXEMPT: [&str; 2] = ["db", "database"];

#[test]
fn no_modules_import_each_other() {
    let mut cycles = Vec::new();
    for folder in [
        "inbox-macros",
        "inbox-core",
        "inbox-runtime",
        "inbox-runtime/console",
        "inbox-runtime/lend",
    ] {
        let (imports, mut done) = (imports_of(folder), BTreeSet::new());
        for module in imports.keys() {
            visit(&imports, module, &mut Vec::new(), &mut done, &mut |cycle| {
                let names = Vec::from_iter(cycle.iter().map(|it| it.join("::")));
                cycles.push(format!("{folder}: {} -> {}", names.join(" -> "), names[0]));
            });
        }
    }
    assert!(cycles.is_empty(), "import cycles:\n{}", cycles.join("\n"));
}

#[test]
fn a_module_imports_only_from_the_layers_below_it() {
    let mut problems = Vec::new();
    let (core, runtime) = ("inbox-core", "inbox-runtime");
    let [of_core, of_runtime] = [core, runtime].map(imports_of);
    for (folder, imports, parent, document, heading) in [
        (
            core,
            &of_core,
            &[][..],
            "ARCHITECTURE.md",
            "`inbox-core/src`",
        ),
        (
            runtime,
            &of_runtime,
            &[],
            "ARCHITECTURE.md",
            "`inbox-runtime/src`",
        ),
        (
            runtime,
            &of_runtime,
            &["db".to_owned()],
            "inbox-runtime/src/db/mod.rs",
            "folder",
        ),
    ] {
        let layers = layers(document, heading);
        let top = |module: &Name| module.strip_prefix(parent)?.first().cloned();
        let layer = |name: &String| layers.iter().position(|it| it == name);
        for name in &layers {
            if !imports.keys().any(|it| top(it).as_ref() == Some(name)) {
                problems.push(format!("{document} lists `{name}`, which does not exist"));
            }
        }
        // The inline modules of a `lib.rs` only arrange the public API.
        let is_file = |name: &String| {
            let path = root()
                .join(folder)
                .join("src")
                .join(parent.join("/"))
                .join(name);
            path.is_dir() || path.with_extension("rs").exists()
        };
        for (module, targets) in imports.iter().filter(|(it, _)| **it != EXEMPT) {
            let Some(own) = top(module).filter(is_file) else {
                continue;
            };
            let Some(own_layer) = layer(&own) else {
                problems.push(format!("{document} does not list `{own}` of {folder}"));
                continue;
            };
            for target in targets {
                if top(target)
                    .and_then(|it| layer(&it))
                    .is_some_and(|it| it < own_layer)
                {
                    let (module, target) = (module.join("::"), target.join("::"));
                    problems.push(format!(
                        "{folder}: `{module}` imports `{target}`, which is above it in {document}"
                    ));
                }
            }
        }
    }
    problems.dedup();
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

fn imports_of(folder: &str) -> Imports {
    let mut imports = imports::imports(&root().join(folder).join("src"));
    imports
        .entry(EXEMPT.map(str::to_owned).into())
        .and_modify(BTreeSet::clear);
    imports
}

/// Returns the modules in the first column of a table, from the top layer down.
fn layers(document: &str, heading: &str) -> Vec<String> {
    let text = std::fs::read_to_string(root().join(document)).unwrap();
    let (_, table) = text
        .split_once(&format!("| {heading} | holds |"))
        .expect(heading);
    let rows = table
        .lines()
        .skip(2)
        .map_while(|line| line.split('|').nth(1));
    let names = rows.flat_map(|cell| cell.split('`').skip(1).step_by(2));
    let modules = names.map(|name| name.trim_end_matches(".rs").trim_end_matches('/'));
    modules.map(str::to_owned).collect()
}

/// Searches depth first, and reports each cycle that it closes.
fn visit<'i>(
    imports: &'i Imports,
    module: &'i Name,
    trail: &mut Vec<&'i Name>,
    done: &mut BTreeSet<&'i Name>,
    report: &mut dyn FnMut(&[&Name]),
) {
    if let Some(start) = trail.iter().position(|it| *it == module) {
        return report(&trail[start..]);
    }
    if done.insert(module) {
        trail.push(module);
        for target in &imports[module] {
            visit(imports, target, trail, done, report);
        }
        trail.pop();
    }
}

#[test]
fn the_one_page_summary_stays_one_page() {
    let words = include_str!("../../../inbox-runtime/llms.txt")
        .split_whitespace()
        .count();
    assert!(
        words <= 1500,
        "llms.txt has {words} words; move details to the guide"
    );
}
