//! Line charts as SVG. Colours come from the page, so that a chart follows its light and dark style.

use std::fmt::Write as _;

use super::figures::number;
use super::report::Line;

/// Size in the drawing's own units: narrow, so that its text can be read on a phone.
const WIDTH: f64 = 480.0;
const HEIGHT: f64 = 270.0;
/// Edges of the area with the lines.
const LEFT: f64 = 56.0;
const RIGHT: f64 = WIDTH - 24.0;
const TOP: f64 = 10.0;
const BOTTOM: f64 = HEIGHT - 24.0;
/// Marks on an axis, at most.
const MARKS_MAX: usize = 7;
/// Lines that the page has colours for.
const COLOURS: usize = 6;

/// Range of values that an axis shows, and the positions of its marks.
struct Axis {
    is_log: bool,
    marks: Vec<f64>,
    /// The values at its ends.
    span: (f64, f64),
}

impl Axis {
    /// An axis for these values; a tight one ends at the first and the last of them, others at marks.
    fn over(values: impl Iterator<Item = f64>, is_log: bool, is_tight: bool) -> Self {
        let shown = values.filter(|value| value.is_finite() && (!is_log || *value > 0.0));
        let (low, high) = shown.fold((f64::MAX, f64::MIN), |(low, high), value| (low.min(value), high.max(value)));
        let (mut span, mut marks) = match low <= high {
            false => ((1.0, 10.0), vec![1.0, 10.0]),
            true if is_log => log_marks(low, high),
            true => marks(low, high),
        };
        if is_tight && low < high {
            span = (low, high);
            marks.retain(|mark| (low..=high).contains(mark));
        }
        Self { is_log, marks, span }
    }

    /// Position of a value on the axis, between 0 and 1.
    fn share(&self, value: f64) -> f64 {
        let scale = |value: f64| if self.is_log { value.max(f64::MIN_POSITIVE).log10() } else { value };
        let (first, last) = (scale(self.span.0), scale(self.span.1));
        ((scale(value) - first) / (last - first)).clamp(0.0, 1.0)
    }

    fn x(&self, value: f64) -> f64 {
        LEFT + self.share(value) * (RIGHT - LEFT)
    }

    fn y(&self, value: f64) -> f64 {
        BOTTOM - self.share(value) * (BOTTOM - TOP)
    }
}

/// The values at an axis' ends, and its marks.
type Marks = ((f64, f64), Vec<f64>);

/// Marks at even steps; from 0 on unless all values are far above it.
fn marks(low: f64, high: f64) -> Marks {
    let low = if low >= 0.0 && low < high / 2.0 { 0.0 } else { low };
    let span = if high > low { high - low } else { high.abs().max(1.0) };
    let rough = span / (MARKS_MAX - 2) as f64;
    let power = 10f64.powf(rough.log10().floor());
    let step = [1.0, 2.0, 5.0].map(|factor| factor * power).into_iter().find(|step| *step >= rough);
    let step = step.unwrap_or(10.0 * power);
    let (first, last) = ((low / step).floor(), ((low + span) / step).ceil());
    let marks: Vec<f64> = (0..=(last - first) as usize).map(|n| (first + n as f64) * step).collect();
    ((marks[0], marks[marks.len() - 1]), marks)
}

/// Marks at 1, 2 and 5 of each power of ten, or only at the powers if those are too many.
fn log_marks(low: f64, high: f64) -> Marks {
    let powers = low.log10().floor() as i32..=high.log10().ceil() as i32;
    let fine: Vec<f64> = powers.flat_map(|power| [1.0, 2.0, 5.0].map(|factor| factor * 10f64.powi(power))).collect();
    let first = fine.iter().rposition(|mark| *mark <= low).unwrap_or(0);
    let last = fine.iter().position(|mark| *mark >= high).unwrap_or(fine.len() - 1).max(first + 1);
    let ends = (fine[first], fine[last]);
    let marks = if last - first < MARKS_MAX {
        fine[first..=last].to_vec()
    } else {
        // Keeps the powers of ten, then every one of them, every second and so on.
        let powers: Vec<f64> = (first..=last).filter(|n| n % 3 == 0).map(|n| fine[n]).collect();
        powers.iter().copied().step_by(powers.len().div_ceil(MARKS_MAX)).collect()
    };
    (ends, marks)
}

/// Draws the lines; their names and those of the axes are on the page.
pub fn lines(title: &str, is_log: (bool, bool), lines: &[Line]) -> String {
    let points = || lines.iter().flat_map(|line| &line.points);
    let x = Axis::over(points().map(|point| point.0), is_log.0, true);
    let y = Axis::over(points().map(|point| point.1), is_log.1, false);
    let mut out = format!("<svg viewBox=\"0 0 {WIDTH} {HEIGHT}\" role=\"img\" aria-label=\"{title}\">\n");
    for mark in &y.marks {
        let (at, text) = (y.y(*mark), number(*mark));
        let _ = writeln!(out, "<path class=\"grid\" d=\"M{LEFT} {at:.1}H{RIGHT}\"/>");
        let _ = writeln!(out, "<text x=\"{}\" y=\"{:.1}\" text-anchor=\"end\">{text}</text>", LEFT - 6.0, at + 4.0);
    }
    for mark in &x.marks {
        let (at, text) = (x.x(*mark), number(*mark));
        // A long number at the right end has no room beyond the axis.
        let anchor = if at > RIGHT - 20.0 && text.len() > 7 { "end" } else { "middle" };
        let _ = writeln!(out, "<path class=\"grid\" d=\"M{at:.1} {BOTTOM}v4\"/>");
        let _ = writeln!(out, "<text x=\"{at:.1}\" y=\"{}\" text-anchor=\"{anchor}\">{text}</text>", BOTTOM + 17.0);
    }
    for (n, line) in lines.iter().enumerate() {
        let place = |(px, py): &(f64, f64)| format!("{:.1},{:.1}", x.x(*px), y.y(*py));
        let fits = |(px, py): &&(f64, f64)| py.is_finite() && (*px > 0.0 || !is_log.0) && (*py > 0.0 || !is_log.1);
        let points: Vec<String> = line.points.iter().filter(fits).map(place).collect();
        let _ = writeln!(out, "<polyline class=\"line {}\" points=\"{}\"/>", class(n), points.join(" "));
    }
    out + "</svg>"
}

/// The CSS class of the `n`th line.
pub fn class(n: usize) -> String {
    format!("l{}", n % COLOURS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axes_hold_all_values_between_round_marks() {
        assert_eq!(marks(3.0, 98.0).1, [0.0, 20.0, 40.0, 60.0, 80.0, 100.0]);
        assert_eq!(marks(98.0, 100.0), ((98.0, 100.0), vec![98.0, 98.5, 99.0, 99.5, 100.0]));
        assert_eq!(marks(0.0, 0.0).0, (0.0, 1.0));
        assert_eq!(log_marks(3.0, 40.0), ((2.0, 50.0), vec![2.0, 5.0, 10.0, 20.0, 50.0]));
        assert_eq!(log_marks(3.0, 40_000.0), ((2.0, 50_000.0), vec![10.0, 100.0, 1e3, 1e4]));
        assert_eq!(log_marks(7.0, 7.0).0, (5.0, 10.0));
        let axis = Axis::over([1.0, 1000.0].into_iter(), true, false);
        assert!((axis.share(10.0) - 1.0 / 3.0).abs() < 1e-9 && axis.share(0.0) == 0.0);
        let tight = Axis::over([2.0, 300.0].into_iter(), true, true);
        assert_eq!((tight.marks, tight.span), (vec![10.0, 100.0], (2.0, 300.0)));
    }
}
