//! Measured cost of each operation, from docs/performance.md, which names the method and the machines.

/// A signature with P-256: processor time of the edge node.
pub const SIGN_P256_S: f64 = 16.8e-6;
/// A put until its answer, with a quorum nearby.
pub const PUT_S: f64 = 2.26e-3;
/// A frame for one downstream: processor time of the node that ships it.
pub const SHIP_S: f64 = 124e-6;
/// A frame with one entry: processor time of the replica that verifies and applies it.
pub const APPLY_S: f64 = 595e-6;
/// A policy key's private half encrypted under a usual policy.
pub const ENCRYPT_S: f64 = 7.789e-3;
/// A machine's attribute key made.
pub const MACHINE_KEY_S: f64 = 8.977e-3;
/// A policy key opened with an attribute key.
pub const OPEN_S: f64 = 2.503e-3;
/// Writes of 1 KiB that the store takes in a second from many clients.
pub const WRITES_PER_S: f64 = 5_679.0;

#[cfg(test)]
pub mod tests {
    use super::*;

    const PAGE: &str = include_str!("../../../docs/performance.md");

    /// A number from that page: the first one in the given cell of the first row that begins with `row`.
    pub fn measured(row: &str, column: usize) -> f64 {
        let start = format!("| {row} |");
        let line = PAGE.lines().find(|line| line.starts_with(&start)).unwrap_or_else(|| panic!("no row `{row}`"));
        let cell = line.split('|').nth(column + 1).unwrap_or_default().trim().trim_start_matches('*');
        let end = cell.find(|c: char| !c.is_ascii_digit() && !".,".contains(c)).unwrap_or(cell.len());
        cell[..end].replace(',', "").parse().unwrap_or_else(|error| panic!("`{row}`, `{cell}`: {error}"))
    }

    #[test]
    fn costs_are_those_that_were_measured() {
        for (cost, row, column, unit) in [
            (SIGN_P256_S, "P-256, stream", 3, 1e-6),
            (PUT_S, "the put's own answer", 1, 1e-3),
            (SHIP_S, "relay's CPU an entry and subscriber", 1, 1e-6),
            (APPLY_S, "a replica's CPU an entry", 1, 1e-6),
            (ENCRYPT_S, "encrypt, warm", 2, 1e-3),
            (MACHINE_KEY_S, "keygen, warm", 2, 1e-3),
            (OPEN_S, "decrypt", 2, 1e-3),
            (WRITES_PER_S, "1 KiB | 64", 2, 1.0),
        ] {
            let there = measured(row, column) * unit;
            assert!((cost / there - 1.0).abs() < 1e-9, "{row}: {cost} here, {there} on the page");
        }
    }
}
