//! Renders line plots as SVG.
//!
//! Invariant: pure. Ticks are round numbers, and the legend is above the plot, never on it.

use std::collections::BTreeSet;
use std::fmt::Write as _;

const WIDTH: f64 = 860.0;
const HEIGHT: f64 = 300.0;
const LEFT: f64 = 64.0;
const RIGHT: f64 = 16.0;
const TOP: f64 = 10.0;
const BOTTOM: f64 = 44.0;
/// The labels of events use this many rows, so that those of close events do not overlap.
const EVENT_ROWS: u8 = 6;
/// Colours of the lines, in order.
pub(super) const COLOURS: [&str; 8] =
    ["#1b6ca8", "#d1495b", "#2e8b57", "#8d6a9f", "#c77f1a", "#4a4a4a", "#17a2b8", "#a0522d"];

/// The y value of a point that interrupts its line. The plot shades it.
pub(super) const GAP: f64 = f64::NAN;

/// A line: its name and its points.
pub(super) type Line = (String, Vec<(f64, f64)>);

/// A plot.
pub(super) struct Plot<'a> {
    pub(super) title: &'a str,
    pub(super) x_label: &'a str,
    pub(super) y_label: &'a str,
    /// Positions and labels on the x axis; if empty, round numbers.
    pub(super) x_marks: &'a [(f64, &'a str)],
    /// Whether the y axis has times in microseconds on a logarithmic scale; else it has numbers.
    pub(super) has_times: bool,
    pub(super) lines: Vec<Line>,
    /// Positions on the x axis that get a vertical line, with their labels.
    pub(super) events: Vec<(f64, String)>,
}

/// About five round numbers from 0 to `most`.
pub(super) fn round_ticks(most: f64) -> Vec<f64> {
    let rough = most / 5.0;
    let unit = 10f64.powf(rough.log10().floor());
    let step = [1.0, 2.0, 2.5, 5.0, 10.0].map(|it| it * unit).into_iter().find(|it| *it >= rough);
    let step = step.unwrap_or(10.0 * unit);
    (0..).map(|tick| f64::from(tick) * step).take_while(|tick| *tick <= most * 1.0001).collect()
}

/// Round numbers for a logarithmic axis: 1, 2 and 5 times powers of ten, or only the powers if they are
/// enough.
pub(super) fn log_ticks(least: f64, most: f64) -> Vec<f64> {
    let all = |steps: &[f64]| -> Vec<f64> {
        let units = (-6..=15).map(|power| 10f64.powi(power));
        let ticks = units.flat_map(|unit| steps.iter().map(move |step| step * unit));
        ticks.filter(|tick| (least..=most).contains(tick)).collect()
    };
    let tens = all(&[1.0]);
    if tens.len() > 3 { tens } else { all(&[1.0, 2.0, 5.0]) }
}

/// Formats a number as short as possible.
pub(super) fn short(x: f64) -> String {
    let (part, unit) = match x.abs() {
        it if it >= 1e6 => (x / 1e6, "M"),
        it if it >= 1e4 => (x / 1e3, "k"),
        _ => (x, ""),
    };
    let digits = if part.abs() < 10.0 { 2 } else { 1 };
    let text = format!("{part:.digits$}");
    format!("{}{unit}", text.trim_end_matches('0').trim_end_matches('.'))
}

/// Formats a time in microseconds with a suitable unit.
pub(crate) fn time(micros: f64) -> String {
    let (part, unit) = match micros {
        it if it >= 1e6 => (it / 1e6, "s"),
        it if it >= 1e3 => (it / 1e3, "ms"),
        it => (it, "us"),
    };
    let digits = if part < 10.0 { 1 } else { 0 };
    format!("{} {unit}", format!("{part:.digits$}").trim_end_matches(".0"))
}

/// Escapes text for HTML.
pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

impl Plot<'_> {
    /// Renders the plot, with its title and legend above.
    pub(super) fn to_html(&self) -> String {
        let points = || self.lines.iter().flat_map(|(_, points)| points);
        let x_max = points().map(|point| point.0).fold(1e-9, f64::max);
        let y_top = points().map(|point| point.1).fold(1e-9, f64::max) * 1.05;
        let y_least =
            points().map(|point| point.1).filter(|y| *y > 0.0).fold(y_top, f64::min) * 0.9;
        let x_of = |x: f64| LEFT + x / x_max * (WIDTH - LEFT - RIGHT);
        let y_of = |y: f64| {
            let part = match self.has_times {
                true => (y.max(y_least) / y_least).ln() / (y_top / y_least).ln().max(1e-9),
                false => y / y_top,
            };
            HEIGHT - BOTTOM - part * (HEIGHT - BOTTOM - TOP)
        };
        let mut html = format!("<h2>{}</h2><p class=\"legend\">", self.title);
        let colours = || COLOURS.iter().cycle();
        for ((name, _), colour) in self.lines.iter().zip(colours()) {
            let _ = write!(html, "<span style=\"--c:{colour}\">{}</span>", escape(name));
        }
        let has_gaps = points().any(|point| point.1.is_nan());
        let gaps =
            if has_gaps { "; shaded where no request completed, or most failed" } else { "" };
        let _ = write!(
            html,
            "</p><p class=\"unit\">{}{gaps}</p><svg viewBox=\"0 0 {WIDTH} {HEIGHT}\" role=\"img\" \
             aria-label=\"{}\"><g class=\"axis\">",
            self.y_label, self.title
        );
        let ticks = if self.has_times { log_ticks(y_least, y_top) } else { round_ticks(y_top) };
        for y in ticks {
            let at = y_of(y);
            let _ = write!(
                html,
                "<line x1=\"{LEFT}\" x2=\"{}\" y1=\"{at:.1}\" y2=\"{at:.1}\"/>\
                 <text x=\"{}\" y=\"{:.1}\" text-anchor=\"end\">{}</text>",
                WIDTH - RIGHT,
                LEFT - 6.0,
                at + 4.0,
                if self.has_times { time(y) } else { short(y) }
            );
        }
        let marks: Vec<(f64, String)> = match self.x_marks {
            [] => round_ticks(x_max).into_iter().map(|x| (x, short(x))).collect(),
            marks => marks.iter().map(|(x, label)| (*x, (*label).to_owned())).collect(),
        };
        for (index, (x, label)) in marks.iter().filter(|(x, _)| *x <= x_max * 1.0001).enumerate() {
            // Hidden in narrow windows.
            let class = if index % 2 == 1 { " class=\"minor\"" } else { "" };
            let _ = write!(
                html,
                "<text{class} x=\"{:.1}\" y=\"{}\" text-anchor=\"middle\">{label}</text>",
                x_of(*x),
                HEIGHT - BOTTOM + 18.0
            );
        }
        let (middle, low) = ((LEFT + WIDTH) / 2.0, HEIGHT - 6.0);
        let _ = write!(
            html,
            "<text x=\"{middle}\" y=\"{low}\" text-anchor=\"middle\">{}</text></g>",
            self.x_label
        );
        let mut shaded = BTreeSet::new();
        for ((_, points), colour) in self.lines.iter().zip(colours()) {
            for part in points.split(|point| point.1.is_nan()).filter(|part| !part.is_empty()) {
                // A single point is visible only as a line to itself.
                let part = part.iter().chain(part.first().filter(|_| part.len() == 1));
                let path: Vec<String> =
                    part.map(|(x, y)| format!("{:.1},{:.1}", x_of(*x), y_of(*y))).collect();
                let _ =
                    write!(html, "<polyline stroke=\"{colour}\" points=\"{}\"/>", path.join(" "));
            }
            // The points are in the middle of equal steps that begin at 0.
            let half_step = points.first().map_or(0.0, |point| point.0);
            for gap in points
                .chunk_by(|one, two| one.1.is_nan() && two.1.is_nan())
                .filter(|it| it[0].1.is_nan())
            {
                let left = x_of(gap[0].0 - half_step);
                let width = x_of(x_max.min(gap[gap.len() - 1].0 + half_step)) - left;
                shaded.insert(format!(
                    "<rect class=\"gap\" x=\"{left:.1}\" y=\"{TOP}\" width=\"{width:.1}\" height=\"{}\" \
                     fill=\"#d1495b\" opacity=\".15\"/>",
                    HEIGHT - BOTTOM - TOP
                ));
            }
        }
        html.extend(shaded);
        for (row, (x, label)) in (0..EVENT_ROWS).cycle().zip(&self.events) {
            let (at, y) = (x_of(x.min(x_max)), TOP + 14.0 * f64::from(row + 1));
            let (anchor, shift) = if *x < x_max / 2.0 { ("start", 4) } else { ("end", -4) };
            let _ = write!(
                html,
                "<path d=\"M{at:.1} {TOP}V{}\" stroke=\"#222\" stroke-dasharray=\"4 3\"/>\
                 <text x=\"{at:.1}\" dx=\"{shift}\" y=\"{y}\" text-anchor=\"{anchor}\">{}</text>",
                HEIGHT - BOTTOM,
                escape(label)
            );
        }
        html.push_str("</svg>");
        html
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round_and_few() {
        assert_eq!(round_ticks(10.0), [0.0, 2.0, 4.0, 6.0, 8.0, 10.0]);
        assert_eq!(round_ticks(87_300.0), [0.0, 20_000.0, 40_000.0, 60_000.0, 80_000.0]);
        assert_eq!(log_ticks(30.0, 700.0), [50.0, 100.0, 200.0, 500.0]);
        assert_eq!(log_ticks(0.5, 20_000.0), [1.0, 10.0, 100.0, 1_000.0, 10_000.0]);
        for most in [1e-9, 0.3, 1.0, 7.0, 123_456.0, 9e12] {
            assert!((3..=11).contains(&round_ticks(most).len()), "{most}");
        }
    }

    #[test]
    fn numbers_are_short() {
        let shown = [0.0, 0.5, 2.5, 150.0, 12_300.0, 2_000_000.0].map(short);
        assert_eq!(shown, ["0", "0.5", "2.5", "150", "12.3k", "2M"]);
        let shown = [0.4, 73.2, 1_000.0, 8_421.0, 368_100.0, 2_500_000.0].map(time);
        assert_eq!(shown, ["0.4 us", "73 us", "1 ms", "8.4 ms", "368 ms", "2.5 s"]);
    }
}
