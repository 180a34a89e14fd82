//! Horizontal bar charts, as HTML that fits any width and as a standalone SVG image.
//!
//! Invariants: bars start at zero, and every bar is labelled with its name and value. All input is escaped.

use std::fmt::Write as _;

use serde::Serialize;

use super::plot::{COLOURS, escape, time};
use crate::report::Summary;

/// The figure by which servers are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Metric {
    Throughput,
    Cpu,
    ReadP99,
}

impl Metric {
    pub(super) fn of(self, summary: &Summary) -> Option<f64> {
        match self {
            Metric::Throughput => Some(summary.throughput_ops),
            Metric::Cpu => summary.server?.cpu_us_per_op,
            Metric::ReadP99 => Some(summary.reads_us.p99),
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Metric::Throughput => "throughput",
            Metric::Cpu => "CPU time per request",
            Metric::ReadP99 => "p99 latency",
        }
    }

    fn caption(self) -> String {
        match self {
            Metric::Throughput => "requests/s, higher is better".to_owned(),
            _ => format!("{}, lower is better", self.name()),
        }
    }

    pub(super) fn format(self, value: f64) -> String {
        if self == Metric::Throughput { grouped(value) } else { time(value) }
    }
}

/// Formats a whole number with separators of thousands.
pub(crate) fn grouped(value: f64) -> String {
    let mut text = format!("{value:.0}");
    for at in (1..text.len()).rev().skip(2).step_by(3) {
        text.insert(at, ',');
    }
    text
}

pub(crate) struct Chart {
    pub(super) title: String,
    pub(super) metric: Metric,
    /// Names and values.
    pub(super) bars: Vec<(String, f64)>,
    /// This many of the first bars are highlighted.
    pub(super) own_bars: usize,
    /// Lines below the bars of an image, which is shown without the text of a page.
    pub(super) caveats: Vec<String>,
}

impl Chart {
    /// For each bar: its escaped name, its formatted value, and its fraction of the longest bar.
    fn rows(&self) -> impl Iterator<Item = (String, String, f64)> {
        let most = self.bars.iter().map(|bar| bar.1).fold(f64::MIN_POSITIVE, f64::max);
        self.bars.iter().map(move |(name, it)| (escape(name), self.metric.format(*it), it / most))
    }

    pub(super) fn to_html(&self) -> String {
        let mut html = format!(
            "<section><h3>{}</h3><p class=\"unit\">{}</p><div class=\"bars\">",
            escape(&self.title),
            self.metric.caption()
        );
        for ((name, value, part), colour) in self.rows().zip(COLOURS.iter().cycle()) {
            let _ = write!(
                html,
                "<span>{name}</span><i style=\"width:{:.1}%;background:{colour}\"></i><strong>{value}</strong>",
                100.0 * part
            );
        }
        html + "</div></section>"
    }
}

/// The image has its own background, because the colour scheme that it sees need not be that of the page.
const SVG_STYLE: &str = "text{font:15px system-ui,-apple-system,'Segoe UI',sans-serif;fill:#1f2328}\
    .title{font-weight:600}.small{font-size:13px;fill:#59636e}.card{fill:#fff;stroke:#d1d9e0}\
    .own{fill:#1b6ca8}.other{fill:#8c959f}\
    @media(prefers-color-scheme:dark){text{fill:#f0f6fc}.small{fill:#9ea7b3}\
    .card{fill:#0d1117;stroke:#3d444d}.own{fill:#4493f8}.other{fill:#6e7681}}";
/// Narrow enough for the text to stay readable on a phone.
const SVG_WIDTH: u32 = 480;
/// Bars begin here, or after the longest name.
const BAR_LEFT_MIN: f64 = 124.0;
const BAR_RIGHT: f64 = 384.0;
const LETTER_WIDTH: f64 = 7.5;

/// One image of all charts, with lines of text below them.
pub(crate) fn svg(charts: &[Chart], footer: &[String]) -> String {
    let (mut body, mut description, mut y) = (String::new(), String::new(), 8);
    let line = |class: &str, y: u32, text: &str| {
        format!("<text class=\"{class}\" x=\"16\" y=\"{y}\">{text}</text>\n")
    };
    let names = charts.iter().flat_map(|chart| &chart.bars).map(|(name, _)| name.len() as f64);
    let left = names.map(|letters| 24.0 + LETTER_WIDTH * letters).fold(BAR_LEFT_MIN, f64::max);
    for chart in charts {
        let (title, caption) = (escape(&chart.title), chart.metric.caption());
        body += &(line("title", y + 22, &title) + &line("small", y + 40, &caption));
        let _ = write!(description, "{title} ({caption}):");
        y += 48;
        for (index, (name, value, part)) in chart.rows().enumerate() {
            let (class, width) =
                (if index < chart.own_bars { "own" } else { "other" }, part * (BAR_RIGHT - left));
            let _ = writeln!(
                body,
                "<text x=\"16\" y=\"{0}\">{name}</text><rect class=\"{class}\" x=\"{left}\" y=\"{y}\" \
                 width=\"{1:.1}\" height=\"18\"/><text x=\"{2:.1}\" y=\"{0}\">{value}</text>",
                y + 14,
                width.max(1.0),
                left + width + 6.0
            );
            let _ = write!(description, " {name} {value}. ");
            y += 23;
        }
        for caveat in chart.caveats.iter().map(|it| escape(it)) {
            body += &line("small", y + 13, &caveat);
            let _ = write!(description, "{caveat}. ");
            y += 18;
        }
        y += 4;
    }
    for text in footer {
        y += 18;
        body += &line("small", y, &escape(text));
    }
    card(SVG_WIDTH, y + 16, &description, &body)
}

/// A standalone image. The description and the body are already escaped.
pub(super) fn card(width: u32, height: u32, description: &str, body: &str) -> String {
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" \
         viewBox=\"0 0 {width} {height}\" role=\"img\">\n<desc>{description}</desc>\n<style>{SVG_STYLE}</style>\n\
         <rect class=\"card\" x=\".5\" y=\".5\" width=\"{}\" height=\"{}\" rx=\"6\"/>\n{body}</svg>\n",
        width - 1,
        height - 1
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bars_are_proportional_labelled_and_escaped() {
        let bars = vec![("<a>".to_owned(), 1_200_000.0), ("b".to_owned(), 300_000.0)];
        let chart = Chart {
            title: "x & y".to_owned(),
            metric: Metric::Throughput,
            bars,
            own_bars: 1,
            caveats: Vec::new(),
        };
        let html = chart.to_html();
        assert!(html.contains("width:100.0%") && html.contains("width:25.0%"), "{html}");
        let image = svg(&[chart], &["1 < 2".to_owned()]);
        for part in ["width=\"260.0\"", "width=\"65.0\"", ">1,200,000<", ">300,000<", "1 &lt; 2"] {
            assert!(image.contains(part), "{part} in {image}");
        }
        assert!([html, image].iter().all(|it| !it.contains("<a>") && it.contains("x &amp; y")));
    }
}
