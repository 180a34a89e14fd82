//! Plots latency over time as a standalone SVG image, with a row for each system and a column for each event.
//!
//! Invariants: all panels share one logarithmic latency axis, and those of a column share their time axis. All input
//! is escaped.

use std::fmt::Write as _;

use serde::Serialize;

use super::chart::{card, grouped};
use super::plot::{escape, log_ticks, short, time};

/// The length of a [`Step`].
pub(crate) const STEP_SECONDS: f64 = 0.1;

const WIDTH_MIN: u32 = 860;
const LEFT: u32 = 64;
const COLUMN_WIDTH_MIN: u32 = 128;
const COLUMN_GAP: u32 = 12;
/// A row consists of its name, the captions of its panels, and the panels.
const ROW_HEADER_HEIGHT: u32 = 44;
const PANEL_HEIGHT: u32 = 76;
const LATENCY_US_MIN: f64 = 200.0;
const LATENCY_US_MAX: f64 = 2e6;

const STYLE: &str = "<style>.tiny{font-size:11px}.grid{stroke:#8c959f;opacity:.35}\
    .event{fill:#d4a72c;opacity:.2}.failed{fill:#e5484d}</style>\n";

/// The requests that were due in one interval.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct Step {
    /// The start of the interval, relative to the start of the event.
    pub(crate) seconds: f64,
    pub(crate) max_us: f64,
    pub(crate) failed: usize,
}

/// One system during one event.
pub(crate) struct Panel<'a> {
    pub(crate) system: &'a str,
    pub(crate) is_own: bool,
    pub(crate) event: &'a str,
    pub(crate) event_seconds: f64,
    pub(crate) p99_us: f64,
    pub(crate) failed: usize,
    pub(crate) steps: &'a [Step],
}

/// The time axis of a column.
struct Column<'a> {
    event: &'a str,
    left: f64,
    width: f64,
    first_seconds: f64,
    last_seconds: f64,
}

impl Column<'_> {
    fn x(&self, seconds: f64) -> f64 {
        self.left
            + self.width * (seconds - self.first_seconds) / (self.last_seconds - self.first_seconds)
    }
}

/// The height of a latency above the bottom of its panel.
fn height(latency_us: f64) -> f64 {
    let part = (latency_us / LATENCY_US_MIN).ln() / (LATENCY_US_MAX / LATENCY_US_MIN).ln();
    f64::from(PANEL_HEIGHT) * part.clamp(0.02, 1.0)
}

fn distinct<'a>(names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut found = Vec::new();
    for name in names {
        if !found.contains(&name) {
            found.push(name);
        }
    }
    found
}

fn label(class: &str, anchor: &str, x: f64, y: impl Into<f64>, text: &str) -> String {
    let (y, text) = (y.into(), escape(text));
    format!(
        "<text class=\"{class}\" text-anchor=\"{anchor}\" x=\"{x:.0}\" y=\"{y:.0}\">{text}</text>\n"
    )
}

/// One image of all panels, with lines of text below them.
pub(crate) fn svg(panels: &[Panel<'_>], footer: &[String]) -> String {
    let events = distinct(panels.iter().map(|panel| panel.event));
    let count = u32::try_from(events.len().max(1)).expect("few events");
    let pitch = ((WIDTH_MIN - LEFT) / count).max(COLUMN_WIDTH_MIN);
    let column = |(index, event)| {
        let steps =
            panels.iter().filter(|panel| panel.event == event).flat_map(|panel| panel.steps);
        let times = steps.map(|step| step.seconds);
        Column {
            event,
            left: f64::from(LEFT + index * pitch),
            width: f64::from(pitch - COLUMN_GAP),
            first_seconds: times.clone().fold(0.0, f64::min),
            last_seconds: times.fold(0.0, f64::max) + STEP_SECONDS,
        }
    };
    let columns: Vec<Column<'_>> = (0..count).zip(events).map(column).collect();

    let (mut body, mut description, mut y) = (STYLE.to_owned(), String::new(), 26);
    body.extend(
        columns.iter().map(|it| label("title", "middle", it.left + it.width / 2.0, y, it.event)),
    );
    for system in distinct(panels.iter().map(|panel| panel.system)) {
        body += &label("title", "start", 16.0, y + 22, system);
        y += ROW_HEADER_HEIGHT + PANEL_HEIGHT;
        for tick in log_ticks(LATENCY_US_MIN, LATENCY_US_MAX) {
            let at = f64::from(y) - height(tick);
            body += &label("small tiny", "end", f64::from(LEFT - 6), at + 4.0, &time(tick));
            let _ = writeln!(
                body,
                "<path class=\"grid\" d=\"M{LEFT} {at:.1}h{}\"/>",
                count * pitch - COLUMN_GAP
            );
        }
        for column in &columns {
            for panel in panels.iter().filter(|it| it.system == system && it.event == column.event)
            {
                body += &panel.draw(column, y);
                let Panel { event, p99_us, failed, .. } = panel;
                let _ = write!(
                    description,
                    "{system}, {event}: p99 {}, {failed} failed. ",
                    time(*p99_us)
                );
            }
        }
    }
    for column in &columns {
        let last = format!("{} s", short(column.last_seconds));
        body += &label("small tiny", "middle", column.x(0.0), y + 14, "0");
        body += &label("small tiny", "end", column.left + column.width, y + 14, &last);
    }
    y += 20;
    let legend = "Bars: the slowest request in each 100 ms, red if one failed. Yellow: the event. Figures: the worst p99 of any request kind.";
    for text in std::iter::once(legend).chain(footer.iter().map(String::as_str)) {
        y += 18;
        body += &label("small", "start", 16.0, y, text);
    }
    card(WIDTH_MIN.max(LEFT + count * pitch), y + 14, &escape(&description), &body)
}

impl Panel<'_> {
    fn draw(&self, column: &Column<'_>, bottom: u32) -> String {
        let (top, start) = (bottom - PANEL_HEIGHT, column.x(0.0));
        let mut image = format!(
            "<rect class=\"event\" x=\"{start:.1}\" y=\"{top}\" width=\"{:.1}\" height=\"{PANEL_HEIGHT}\"/>\n",
            column.x(self.event_seconds) - start
        );
        let continues = |one: &Step, next: &Step| {
            (one.failed > 0) == (next.failed > 0) && next.seconds - one.seconds < 1.5 * STEP_SECONDS
        };
        let normal = if self.is_own { "own" } else { "other" };
        for steps in self.steps.chunk_by(continues) {
            let class = if steps[0].failed > 0 { "failed" } else { normal };
            let _ = write!(
                image,
                "<path class=\"{class}\" d=\"M{:.1} {bottom}",
                column.x(steps[0].seconds)
            );
            for step in steps {
                let y = f64::from(bottom) - height(step.max_us);
                let _ = write!(image, "V{y:.0}H{:.1}", column.x(step.seconds + STEP_SECONDS));
            }
            let _ = writeln!(image, "V{bottom}z\"/>");
        }
        let (class, failed) = match self.failed {
            0 => ("tiny", String::new()),
            count => ("tiny failed", format!(", {} failed", grouped(count as f64))),
        };
        image + &label(class, "start", start, top - 5, &(time(self.p99_us) + &failed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panel_marks_its_event_and_its_failures() {
        let steps = [(-0.1, 2e3, 0), (0.0, 2e4, 0), (0.1, 9e6, 3), (0.2, 2e3, 0)]
            .map(|(seconds, max_us, failed)| Step { seconds, max_us, failed });
        let panel = Panel {
            system: "<a>",
            is_own: true,
            event: "pause",
            event_seconds: 0.2,
            p99_us: 2e4,
            failed: 3,
            steps: &steps,
        };
        let image = svg(&[panel], &[]);
        for part in [
            "\"event\" x=\"260.0\" y=\"70\" width=\"392.0\"",
            "\"own\" d=\"M64.0 146V127H260.0V108H456.0V146z",
            "\"failed\" d=\"M456.0 146V70H652.0V146z",
            ">20 ms, 3 failed<",
        ] {
            assert!(image.contains(part), "{part} in {image}");
        }
        assert!(!image.contains("<a>"));
    }
}
