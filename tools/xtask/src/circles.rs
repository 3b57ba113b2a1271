//! Files of one directory use each other in one direction only. In a circle, none of them can be understood alone.
//!
//! A file and its own directory (`router.rs`, `router/pool.rs`) are one part here. Tests may use anything.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use syn::visit::{self, Visit};
use syn::{Attribute, File, ItemMod, ItemUse, UseTree};

/// A module, by its path from the crate's root.
type Module = Vec<String>;

/// Names that a file uses.
#[derive(Default)]
struct Names {
    /// Module of the file.
    own: Module,
    /// Paths that begin in this crate.
    used: BTreeSet<Module>,
    /// Modules of tests.
    tests: BTreeSet<Module>,
}

fn is_for_tests(attributes: &[Attribute]) -> bool {
    let is_test = |attribute: &Attribute| attribute.parse_args::<syn::Path>().is_ok_and(|path| path.is_ident("test"));
    attributes.iter().any(|attribute| attribute.path().is_ident("cfg") && is_test(attribute))
}

impl Names {
    fn add(&mut self, path: &[String]) {
        let ups = path.iter().take_while(|name| *name == "super").count();
        let base = match path.first().map(String::as_str) {
            Some("crate") => &[],
            Some("self") => &self.own[..],
            Some("super") => &self.own[..self.own.len().saturating_sub(ups)],
            _ => return,
        };
        self.used.insert([base, &path[ups.max(1)..]].concat());
    }

    fn add_tree(&mut self, before: &[String], tree: &UseTree) {
        let with = |name: &syn::Ident| [before, &[name.to_string()]].concat();
        match tree {
            UseTree::Path(path) => self.add_tree(&with(&path.ident), &path.tree),
            UseTree::Name(name) => self.add(&with(&name.ident)),
            UseTree::Rename(name) => self.add(&with(&name.ident)),
            UseTree::Glob(_) => self.add(before),
            UseTree::Group(group) => group.items.iter().for_each(|tree| self.add_tree(before, tree)),
        }
    }
}

impl<'ast> Visit<'ast> for Names {
    fn visit_item_mod(&mut self, module: &'ast ItemMod) {
        if is_for_tests(&module.attrs) {
            self.tests.insert([&self.own[..], &[module.ident.to_string()]].concat());
        } else {
            visit::visit_item_mod(self, module);
        }
    }

    fn visit_item_use(&mut self, item: &'ast ItemUse) {
        self.add_tree(&[], &item.tree);
    }

    fn visit_path(&mut self, path: &'ast syn::Path) {
        self.add(&path.segments.iter().map(|segment| segment.ident.to_string()).collect::<Vec<_>>());
        visit::visit_path(self, path);
    }
}

/// Names that each file of a directory uses.
fn read(directory: &str) -> BTreeMap<Module, Names> {
    let sources = super::sources().into_iter().filter_map(|(path, text)| {
        let path = path.strip_prefix(directory).ok()?.with_extension("");
        let own: Module = path.iter().map(|part| part.to_string_lossy().into_owned()).collect();
        let file: File = syn::parse_file(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let mut names = Names { own: own.clone(), ..Names::default() };
        names.visit_file(&file);
        (path != Path::new("lib") && path != Path::new("main")).then_some((own, names))
    });
    let mut files: BTreeMap<Module, Names> = sources.collect();
    let tests: BTreeSet<Module> = files.values().flat_map(|names| names.tests.clone()).collect();
    files.retain(|module, _| !(1..=module.len()).any(|length| tests.contains(&module[..length])));
    files
}

/// Dependencies between the parts of each directory.
fn arrows(files: &BTreeMap<Module, Names>) -> BTreeMap<Module, BTreeMap<String, BTreeSet<String>>> {
    let mut arrows: BTreeMap<Module, BTreeMap<String, BTreeSet<String>>> = BTreeMap::new();
    for (from, names) in files {
        for path in &names.used {
            let Some(to) = (1..=path.len()).rev().map(|length| &path[..length]).find(|to| files.contains_key(*to))
            else {
                continue;
            };
            let shared = from.iter().zip(to).take_while(|(one, other)| one == other).count();
            if let (Some(user), Some(used)) = (from.get(shared), to.get(shared)) {
                let directory = arrows.entry(from[..shared].to_vec()).or_default();
                directory.entry(user.clone()).or_default().insert(used.clone());
            }
        }
    }
    arrows
}

pub fn files_have_no_circular_dependencies(found: &mut Vec<String>) {
    // The services and the runtime: contracts, commands and the encryption have no layers inside.
    for (path, _) in super::ARROWS.iter().filter(|(path, _)| !["abe", "cli"].contains(path) && !path.ends_with("/api"))
    {
        let directory = format!("{path}/src");
        let files = read(&directory);
        require!(found, !files.is_empty(), "{directory} has no files");
        for (place, mut left) in arrows(&files) {
            // A file that uses none of the remaining ones is in no circle.
            while let Some(free) = left.iter().find(|(_, used)| !used.iter().any(|one| left.contains_key(one))) {
                let free = free.0.clone();
                left.remove(&free);
            }
            require!(found, left.is_empty(), "{directory}/{}: these use each other: {left:?}", place.join("/"));
        }
    }
}
