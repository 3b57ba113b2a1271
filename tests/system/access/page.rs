//! The tables of `docs/access.md`, and their required rows: the calls of all schemas, the addresses of the authority.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value as Json;

/// A call and the callers that may make it.
pub struct Row {
    /// `package.Service/Method`, or method and path.
    pub call: String,
    /// The page's words for these callers.
    pub who: BTreeSet<String>,
}

/// The page, table by table.
pub struct Page {
    /// Calls between processes, over gRPC.
    pub calls: Vec<Row>,
    /// Addresses of the authority, over HTTP.
    pub addresses: Vec<Row>,
    /// Addresses for scrapers.
    pub metrics: Vec<Row>,
}

fn root() -> &'static Path {
    cinnabar_harness::process::root()
}

impl Page {
    /// Reads the page.
    pub fn read() -> Self {
        let text = fs::read_to_string(root().join("docs/access.md")).unwrap();
        let table = |title: &str| {
            let (_, section) = text.split_once(&format!("\n## {title}\n")).unwrap_or_else(|| panic!("no {title:?}"));
            let section = section.split("\n## ").next().unwrap_or(section);
            let rows = section.lines().filter(|line| line.starts_with("| `"));
            let rows: Vec<Row> = rows.map(Row::parse).collect();
            assert!(!rows.is_empty(), "{title} has no table");
            rows
        };
        let (calls, addresses) = (table("Calls between processes"), table("The authority's HTTP interface"));
        Self { calls, addresses, metrics: table("Metrics and probes") }
    }
}

impl Row {
    /// Is it a call over HTTP, with its method?
    pub fn is_http(&self) -> bool {
        self.call.contains(' ')
    }

    fn parse(line: &str) -> Self {
        let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
        let [call, who] = cells[..] else { panic!("{line}: not two cells") };
        Self { call: call.trim_matches('`').to_owned(), who: who.split(", ").map(str::to_owned).collect() }
    }
}

/// Every call of every `.proto` file of the project.
pub fn calls_in_schemas() -> BTreeSet<String> {
    let (mut found, mut directories) = (BTreeSet::new(), vec![root().to_owned()]);
    while let Some(directory) = directories.pop() {
        let paths = fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path());
        let (inner, files): (Vec<PathBuf>, Vec<PathBuf>) = paths.partition(|path| path.is_dir());
        directories.extend(
            inner.into_iter().filter(|path| !["target", "var", ".git"].iter().any(|name| path.ends_with(name))),
        );
        let schemas = files.into_iter().filter(|path| path.extension().is_some_and(|end| end == "proto"));
        found.extend(schemas.flat_map(|path| methods(&fs::read_to_string(path).unwrap())));
    }
    found
}

/// Every `package.Service/Method` of a `.proto` file that has one declaration on each line.
fn methods(schema: &str) -> Vec<String> {
    let (mut package, mut service, mut found) = ("", "", Vec::new());
    for line in schema.lines() {
        let mut words = line.split([' ', ';', '(', '{']).filter(|word| !word.is_empty());
        match (words.next(), words.next()) {
            (Some("package"), Some(name)) => package = name,
            (Some("service"), Some(name)) => service = name,
            (Some("rpc"), Some(name)) => found.push(format!("{package}.{service}/{name}")),
            _ => {}
        }
    }
    found
}

/// Every address of the authority with its method. Its own tests compare this description with its table of routes.
pub fn addresses_of_the_authority() -> BTreeSet<String> {
    let text = fs::read_to_string(root().join("authority/openapi.json")).unwrap();
    let description: Json = serde_json::from_str(&text).unwrap();
    let paths = description["paths"].as_object().unwrap().iter();
    let methods = |(path, methods): (&String, &Json)| {
        let methods = methods.as_object().unwrap().keys();
        methods.map(|method| format!("{} {path}", method.to_uppercase())).collect::<Vec<_>>()
    };
    paths.flat_map(methods).collect()
}
