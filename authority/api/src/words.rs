//! Numbers in messages.

/// A number with the singular or the plural, such as `1 key`.
pub fn count(n: usize, one: &str, many: &str) -> String {
    if n == 1 { format!("1 {one}") } else { format!("{n} {many}") }
}
