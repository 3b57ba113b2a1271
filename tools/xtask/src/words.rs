//! Habits of writing that made this project hard to read must not return. CONTRIBUTING.md has the rules.

use std::path::Path;

/// Phrases to avoid, and their replacements.
const PHRASES: [(&str, &str); 9] = [
    ("anew", "again"),
    ("beside", "next to"),
    ("come to be", "be created"),
    ("held against", "compared with"),
    ("is told", "receives"),
    ("of its own", "its own"),
    ("the road", "the flow"),
    ("the law", "the invariant"),
    ("see the module", "a description of the item"),
];
/// Names that do not tell the meaning of a type.
const TYPE_NAMES: [&str; 6] = ["Ask", "Glue", "Look", "Parts", "Place", "Told"];
/// Maximum number of characters in a line of a page or a comment. Tables and program output may be wider.
const LINE_CHARS_MAX: usize = 120;

/// The first bad habit in a line, with its correction.
fn habit(line: &str, is_page: bool) -> Option<String> {
    let words: Vec<&str> = line.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()).collect();
    let spaced = format!(" {} ", words.join(" ").to_lowercase());
    if let Some((phrase, better)) = PHRASES.iter().find(|(phrase, _)| spaced.contains(&format!(" {phrase} "))) {
        return Some(format!("replace `{phrase}` with `{better}`"));
    }
    let code = line.trim_start();
    let is_vague = |pair: &&[&str]| ["struct", "enum", "trait"].contains(&pair[0]) && TYPE_NAMES.contains(&pair[1]);
    if let Some(pair) = words.windows(2).find(is_vague) {
        return Some(format!("give `{}` a more exact name", pair[1]));
    }
    let is_prose = if is_page { !line.starts_with("    ") } else { code.starts_with("//") };
    (is_prose && !line.ends_with('|') && line.chars().count() > LINE_CHARS_MAX).then(|| "wrap this line".to_owned())
}

pub fn code_and_pages_use_plain_words(found: &mut Vec<String>) {
    for (ending, is_page) in [(".rs", false), (".md", true)] {
        for (path, text) in super::files(ending).into_iter().filter(|(path, _)| path != Path::new(file!())) {
            let habits = (1..).zip(text.lines()).filter_map(|(n, line)| Some((n, habit(line, is_page)?)));
            found.extend(habits.map(|(n, habit)| format!("{}:{n}: {habit}", path.display())));
        }
    }
}

#[test]
fn each_kind_of_habit_is_found() {
    for line in ["fn begins_anew() {", "pub struct Parts {", &"// long".repeat(20)] {
        assert!(habit(line, false).is_some(), "{line}");
    }
    assert_eq!(habit("/// Who may call, besides the owner.", false), None);
}
