//! Links in the project's pages: every linked file exists, and every linked heading.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use super::root;

/// Maximum number of lines in the README.
const README_LINES_MAX: usize = 120;

/// Every page, by path from the project's root.
fn pages() -> BTreeMap<PathBuf, String> {
    let directories = ["", "docs", "docs/adr"].map(|directory| root().join(directory));
    let files =
        directories.iter().flat_map(|directory| fs::read_dir(directory).unwrap()).map(|entry| entry.unwrap().path());
    let pages = files.filter(|path| path.extension().is_some_and(|ending| ending == "md"));
    pages.map(|path| (path.strip_prefix(root()).unwrap().to_owned(), fs::read_to_string(&path).unwrap())).collect()
}

/// The name of a heading in links.
fn anchor(heading: &str) -> String {
    let kept = heading.trim().to_lowercase();
    let kept = kept.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

fn anchors(page: &str) -> BTreeSet<String> {
    let headings = page.lines().filter(|line| line.starts_with('#'));
    headings.map(|line| anchor(line.trim_start_matches('#'))).collect()
}

/// Targets of a page's links inside the project.
fn links(page: &str) -> impl Iterator<Item = &str> {
    let targets = page.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    targets.filter(|target| !target.contains("://") && !target.contains(char::is_whitespace))
}

pub fn every_link_leads_somewhere(found: &mut Vec<String>) {
    let pages = pages();
    let mut looked_at = 0;
    for (path, page) in &pages {
        for link in links(page) {
            looked_at += 1;
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { path.clone() } else { path.parent().unwrap().join(file) };
            let target = normal(&target);
            require!(found, root().join(&target).exists(), "{}: {link}: there is no such file", path.display());
            let exists = heading.is_empty() || pages.get(&target).is_some_and(|page| anchors(page).contains(heading));
            require!(found, exists, "{}: {link}: there is no such heading", path.display());
        }
    }
    require!(found, looked_at > 100, "{looked_at} links");
}

/// A path without `..`.
fn normal(path: &Path) -> PathBuf {
    let mut parts = Vec::new();
    for part in path.components() {
        if part.as_os_str() == ".." {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    parts.into_iter().collect()
}

pub fn the_first_page_is_short(found: &mut Vec<String>) {
    let readme = fs::read_to_string(root().join("README.md")).unwrap();
    require!(found, readme.lines().count() <= README_LINES_MAX, "README.md: {} lines", readme.lines().count());
    require!(
        found,
        readme.lines().all(|line| line.chars().count() <= 120),
        "README.md: a line of more than 120 characters"
    );
}
