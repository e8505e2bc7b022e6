//! Reads which modules of a crate import which others, whatever features are enabled. Unit tests do not count.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use proc_macro2::{TokenStream, TokenTree};
use quote::ToTokens as _;
use syn::{Item, UseTree, Visibility};

/// The path of a module or an item, such as `["dispatch", "queue"]`. That of the crate's root is empty.
pub(crate) type Name = Vec<String>;

/// The modules that each module imports from.
pub(crate) type Imports = BTreeMap<Name, BTreeSet<Name>>;

/// Follows re-exports, so that each import leads to the module that defines the item.
pub(crate) fn imports(src: &Path) -> Imports {
    let mut modules = Modules::default();
    modules.read(src, Name::new(), parse(&src.join("lib.rs")));
    let resolved = modules.0.iter().map(|(name, module)| {
        let targets = module
            .paths
            .iter()
            .filter_map(|it| modules.resolve(name, it));
        (name.clone(), targets.filter(|it| it != name).collect())
    });
    resolved.collect()
}

#[derive(Default)]
struct Modules(BTreeMap<Name, Module>);

#[derive(Default)]
struct Module {
    /// The path for each name that a `use` declares.
    declared: BTreeMap<String, Name>,
    /// The paths that it mentions, except for the re-exports of its own submodules.
    paths: Vec<Name>,
}

impl Modules {
    fn read(&mut self, src: &Path, name: Name, items: Vec<Item>) {
        let (mut module, mut exported) = (Module::default(), Vec::new());
        for item in items {
            match item {
                Item::Mod(child) if child.attrs.iter().any(is_for_tests) => {}
                Item::Mod(child) => {
                    let name = joined(&name, &[child.ident.to_string()]);
                    let file = src.join(name.join("/"));
                    let items = match child.content {
                        Some((_, items)) => items,
                        None if file.join("mod.rs").exists() => parse(&file.join("mod.rs")),
                        None => parse(&file.with_extension("rs")),
                    };
                    self.read(src, name, items);
                }
                Item::Use(item) => {
                    for (alias, path) in flatten(&[], &item.tree) {
                        module.declared.insert(alias, path.clone());
                        match item.vis {
                            Visibility::Inherited => module.paths.push(path),
                            _ => exported.push(path),
                        }
                    }
                }
                item => find_paths(item.to_token_stream(), &mut module.paths),
            }
        }
        exported.retain(|path| matches!(&*path[0], "crate" | "super"));
        module.paths.append(&mut exported);
        self.0.insert(name, module);
    }

    /// Returns the module that a path in `from` leads to, or `None` if that is in another crate.
    fn resolve(&self, from: &Name, path: &[String]) -> Option<Name> {
        let mut at = from.clone();
        for (position, segment) in path.iter().enumerate() {
            let (child, rest) = (
                joined(&at, &path[position..=position]),
                &path[position + 1..],
            );
            let is_module = self.0.contains_key(&child);
            match (&**segment, self.0[&at].declared.get(segment)) {
                ("crate", _) => at.clear(),
                ("super", _) => drop(at.pop()),
                ("self", _) => {}
                // A function can have the name of its module.
                (_, declared) if is_module && (declared.is_none() || !rest.is_empty()) => {
                    at = child
                }
                // A macro can have the name of its crate.
                (_, Some(target)) if target[0] == *segment && !is_module => return None,
                (_, Some(target)) => return self.resolve(&at, &joined(target, rest)),
                (_, None) => return (position > 0).then_some(at),
            }
        }
        Some(at)
    }
}

fn parse(file: &Path) -> Vec<Item> {
    let text = std::fs::read_to_string(file).unwrap_or_else(|error| panic!("{file:?}: {error}"));
    let parsed = syn::parse_file(&text).unwrap_or_else(|error| panic!("{file:?}: {error}"));
    parsed.items
}

fn is_for_tests(attribute: &syn::Attribute) -> bool {
    let text = attribute
        .meta
        .to_token_stream()
        .to_string()
        .replace(' ', "");
    text == "cfg(test)" || text.starts_with("cfg(all(test,")
}

/// Returns each name that a `use` declares, with its path.
fn flatten(prefix: &[String], tree: &UseTree) -> Vec<(String, Name)> {
    let with = |ident: &syn::Ident| match ident == "self" && !prefix.is_empty() {
        true => prefix.to_vec(),
        false => joined(prefix, &[ident.to_string()]),
    };
    match tree {
        UseTree::Path(it) => flatten(&with(&it.ident), &it.tree),
        UseTree::Group(it) => it.items.iter().flat_map(|it| flatten(prefix, it)).collect(),
        UseTree::Name(it) => vec![(with(&it.ident).pop().unwrap(), with(&it.ident))],
        UseTree::Rename(it) => vec![(it.rename.to_string(), with(&it.ident))],
        UseTree::Glob(_) => vec![("*".to_owned(), prefix.to_vec())],
    }
}

/// Finds the paths with several segments. It reads tokens, so that it also sees the arguments of macros.
fn find_paths(tokens: TokenStream, paths: &mut Vec<Name>) {
    let (mut path, mut colons) = (Name::new(), 0);
    let mut end =
        |path: &mut Name| paths.extend(Some(std::mem::take(path)).filter(|it| it.len() > 1));
    let mut groups = Vec::new();
    for token in tokens {
        match token {
            TokenTree::Punct(it) if it.as_char() == ':' => {
                colons += 1;
                continue;
            }
            TokenTree::Ident(it) => {
                if colons != 2 {
                    end(&mut path);
                }
                path.push(it.to_string());
            }
            // `pub(in crate::db)` imports nothing.
            TokenTree::Group(it) if path != ["pub"] => {
                end(&mut path);
                groups.push(it.stream());
            }
            _ => end(&mut path),
        }
        colons = 0;
    }
    end(&mut path);
    groups.into_iter().for_each(|it| find_paths(it, paths));
}

fn joined(first: &[String], second: &[String]) -> Name {
    [first, second].concat()
}
