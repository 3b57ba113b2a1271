//! `docs/disaster-recovery.md` as an operator reads it: sections with blocks of commands and their output.

use std::collections::BTreeSet;
use std::fs;

/// Path of the page.
const PAGE: &str = "docs/disaster-recovery.md";

/// The page, with a record of the blocks that were run.
pub struct Page {
    text: String,
    run: BTreeSet<(String, usize)>,
}

/// Consecutive commands.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Block {
    /// The commands as shell code.
    pub script: String,
    /// Lines that the page shows as their output.
    pub printed: Vec<String>,
}

impl Block {
    /// The required parts of the output: each line without the parts that `..` replaces, whatever the width of its
    /// columns.
    pub fn parts(&self) -> impl Iterator<Item = &str> {
        self.printed.iter().flat_map(|line| line.split("..")).flat_map(|part| part.split("  ")).map(str::trim)
    }
}

impl Page {
    /// Reads the page.
    pub fn read() -> Self {
        let text = fs::read_to_string(cinnabar_harness::process::root().join(PAGE)).unwrap();
        Self { text, run: BTreeSet::new() }
    }

    /// The block that sets the environment: the first one of the page, without a prompt.
    pub fn environment(&self) -> String {
        let lines = self.text.lines().skip_while(|line| !line.starts_with("    export "));
        lines.map_while(|line| line.strip_prefix("    ")).collect::<Vec<_>>().join("\n")
    }

    /// A block of a section, which is marked as run.
    ///
    /// # Panics
    /// If there is no such block.
    pub fn block(&mut self, section: &str, number: usize) -> Block {
        self.run.insert((section.to_owned(), number));
        let found = sections(&self.text).find(|(title, _)| *title == section);
        let (_, text) = found.unwrap_or_else(|| panic!("{PAGE} has no section {section:?}"));
        let mut blocks = blocks(text);
        assert!(number < blocks.len(), "{PAGE}, {section}: there are {} blocks of commands", blocks.len());
        blocks.swap_remove(number)
    }

    /// Blocks that were not run.
    pub fn left(&self) -> Vec<(String, usize)> {
        let all = sections(&self.text)
            .flat_map(|(title, text)| (0..blocks(text).len()).map(move |number| (title.to_owned(), number)));
        all.filter(|block| !self.run.contains(block)).collect()
    }
}

/// Title and text of each section.
fn sections(page: &str) -> impl Iterator<Item = (&str, &str)> {
    page.split("\n## ").skip(1).filter_map(|section| section.split_once('\n'))
}

/// Indented lines that contain a prompt; a line that ends with a backslash continues on the next one.
fn blocks(section: &str) -> Vec<Block> {
    let (mut found, mut within, mut goes_on) = (Vec::<Block>::new(), false, false);
    for line in section.lines() {
        let Some(line) = line.strip_prefix("    ") else {
            within = false;
            continue;
        };
        if !within {
            found.push(Block::default());
        }
        within = true;
        let block = found.last_mut().expect("pushed above");
        match line.strip_prefix("$ ") {
            Some(command) => block.script += &format!("{command}\n"),
            None if goes_on => block.script += &format!("{line}\n"),
            None => block.printed.push(line.to_owned()),
        }
        goes_on = line.ends_with('\\');
    }
    found.retain(|block| !block.script.is_empty());
    found
}

#[test]
fn commands_are_distinguished_from_their_output() {
    let section =
        "text\n\n    $ one \\\n        --more\n    out  1\n    $ two\n\ntext\n\n    no command\n\n    $ three\n";
    let block = |script: &str, printed: &[&str]| Block {
        script: script.to_owned(),
        printed: printed.iter().map(|line| (*line).to_owned()).collect(),
    };
    assert_eq!(blocks(section), [block("one \\\n    --more\ntwo\n", &["out  1"]), block("three\n", &[])]);
}
