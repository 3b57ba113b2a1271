//! Numbers for readers: three significant digits, and a suitable unit.

/// A number with separated thousands, and no more than three digits after a leading zero or point.
pub fn number(value: f64) -> String {
    let size = value.abs();
    let digits = match size {
        _ if size >= 100.0 || size == 0.0 => 0,
        _ if size >= 10.0 => 1,
        _ if size >= 1.0 => 2,
        _ => (2.0 - size.log10().floor()) as usize,
    };
    let text = format!("{value:.digits$}");
    let text = if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { &text };
    let (sign, text) = text.strip_prefix('-').map_or(("", text), |text| ("-", text));
    let (whole, part) = text.split_at(text.find('.').unwrap_or(text.len()));
    let mut out = sign.to_owned();
    for (n, digit) in whole.chars().enumerate() {
        if n > 0 && (whole.len() - n).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out + part
}

/// A whole number.
pub fn count(value: usize) -> String {
    number(value as f64)
}

/// A time.
pub fn time(seconds: f64) -> String {
    if seconds == 0.0 {
        return "0 s".to_owned();
    }
    let units = [(3600.0 * 2.0, 3600.0, "h"), (120.0, 60.0, "min"), (1.0, 1.0, "s"), (1e-3, 1e-3, "ms")];
    in_unit(seconds, &units, (1e-6, "us"))
}

/// An amount of data.
pub fn bytes(bytes: f64) -> String {
    let units = [(1e15, 1e15, "PB"), (1e12, 1e12, "TB"), (1e9, 1e9, "GB"), (1e6, 1e6, "MB"), (1e3, 1e3, "kB")];
    in_unit(bytes, &units, (1.0, "B"))
}

/// A share of a whole.
pub fn percent(share: f64) -> String {
    format!("{} %", number(share * 100.0))
}

/// The first unit whose least value is reached: least value, size, name.
fn in_unit(value: f64, units: &[(f64, f64, &str)], smallest: (f64, &str)) -> String {
    let unit = units.iter().find(|(least, ..)| value.abs() >= *least).map(|(_, size, name)| (*size, *name));
    let (size, name) = unit.unwrap_or(smallest);
    format!("{} {name}", number(value / size))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_three_significant_digits_and_a_unit_that_fits() {
        for (text, expected) in [
            (number(0.0), "0"),
            (number(0.01234), "0.0123"),
            (number(1.5), "1.5"),
            (number(28.04), "28"),
            (number(999.6), "1,000"),
            (number(-1_234_567.0), "-1,234,567"),
            (time(0.0), "0 s"),
            (time(0.000_41), "410 us"),
            (time(0.0282), "28.2 ms"),
            (time(90.0), "90 s"),
            (time(600.0), "10 min"),
            (time(9000.0), "2.5 h"),
            (bytes(81.0), "81 B"),
            (bytes(1.5e12), "1.5 TB"),
            (percent(0.98), "98 %"),
        ] {
            assert_eq!(text, expected);
        }
    }
}
