//! The page of a sweep: its conclusion, a plot of latency against throughput, and a table of the steps.
//!
//! Invariant: all input is escaped. The plot is drawn at the width of a phone and only grows from there.

use std::fmt::Write as _;

use super::plot::{escape, log_ticks, round_ticks, short, time};
use super::{Notes, STYLE, host};

const WIDTH: f64 = 360.0;
const HEIGHT: f64 = 280.0;
const LEFT: f64 = 52.0;
const RIGHT: f64 = 18.0;
const TOP: f64 = 10.0;
const BOTTOM: f64 = 42.0;
const MEDIAN_COLOUR: &str = "#1b6ca8";
const TAIL_COLOUR: &str = "#d1495b";

const OWN_STYLE: &str = "body{max-width:560px}h1{font-size:1.3em;overflow-wrap:anywhere}svg{font-size:12px}\
    .legend span{display:inline-block}.target{stroke:#222;stroke-dasharray:5 4}\
    .label{paint-order:stroke;stroke:#fff;stroke-width:3px}table{width:100%}";

/// The result at one rate.
pub(crate) struct Point {
    pub(crate) rate: f64,
    pub(crate) throughput: f64,
    pub(crate) p50_us: f64,
    pub(crate) percentile_us: f64,
    /// The percentage of reads that found a value.
    pub(crate) hits: String,
    /// Why the step missed the target.
    pub(crate) miss: Option<&'static str>,
}

pub(crate) struct Page {
    pub(crate) title: String,
    pub(crate) conclusion: String,
    pub(crate) percentile: f64,
    pub(crate) target_us: f64,
    /// By ascending rate.
    pub(crate) points: Vec<Point>,
    pub(crate) notes: Notes,
    pub(crate) command: String,
    pub(crate) began: String,
}

impl Page {
    pub(crate) fn render(&self) -> String {
        let (title, percentile) = (escape(&self.title), self.percentile);
        let mut html = format!(
            "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\">\
             <meta name=\"viewport\" content=\"width=device-width\"><title>annulus-bench: {title}</title>\
             <style>{STYLE}{OWN_STYLE}</style><h1>{title}</h1><p><strong>Result:</strong> {}</p>\
             <h2>Latency by throughput</h2><p class=\"legend\">\
             <span style=\"--c:{TAIL_COLOUR}\">p{percentile}</span>\
             <span style=\"--c:{MEDIAN_COLOUR}\">p50</span></p>{}\
             <p class=\"unit\">Hollow points missed the target. The latency axis is logarithmic.</p>",
            escape(&self.conclusion),
            self.plot()
        );
        for note in &self.notes {
            let _ = write!(html, "<p class=\"note\">{}</p>", escape(note));
        }
        let _ = write!(
            html,
            "<h2>Steps</h2><div class=\"wide\"><table><tr><th>rate<th>ops/s<th>p50<th>p{percentile}\
             <th>hits %<th>result"
        );
        for point in &self.points {
            let _ = write!(
                html,
                "<tr><td>{}<td>{}<td>{}<td>{}<td>{}<td>{}",
                short(point.rate),
                short(point.throughput.round()),
                time(point.p50_us),
                time(point.percentile_us),
                escape(&point.hits),
                point.miss.unwrap_or("met")
            );
        }
        let _ = writeln!(
            html,
            "</table></div><p><code>{}</code><br>{}, load from {}; annulus-bench {}</p></html>",
            escape(&self.command),
            escape(&self.began),
            escape(&host()),
            env!("CARGO_PKG_VERSION")
        );
        html
    }

    fn plot(&self) -> String {
        // A step without a completed request has no latency.
        let points: Vec<&Point> = self.points.iter().filter(|it| it.throughput > 0.0).collect();
        let times = || points.iter().flat_map(|it| [it.p50_us, it.percentile_us]);
        let x_max = points.iter().map(|it| it.throughput).fold(1.0, f64::max) * 1.03;
        let y_min = times().fold(self.target_us, f64::min).max(0.001) / 1.6;
        let y_max = times().fold(self.target_us, f64::max) * 1.6;
        let (right, bottom) = (WIDTH - RIGHT, HEIGHT - BOTTOM);
        let x_of = |x: f64| LEFT + x / x_max * (right - LEFT);
        let y_of =
            |y: f64| bottom - (y.max(y_min) / y_min).ln() / (y_max / y_min).ln() * (bottom - TOP);
        let mut svg = format!(
            "<svg viewBox=\"0 0 {WIDTH} {HEIGHT}\" role=\"img\" aria-label=\"Latency by throughput\">\
             <g class=\"axis\">"
        );
        for tick in log_ticks(y_min, y_max) {
            let _ = write!(
                svg,
                "<line x1=\"{LEFT}\" x2=\"{right}\" y1=\"{y:.1}\" y2=\"{y:.1}\"/>\
                 <text x=\"{}\" y=\"{y:.1}\" dy=\"4\" text-anchor=\"end\">{}</text>",
                LEFT - 5.0,
                time(tick),
                y = y_of(tick)
            );
        }
        for tick in round_ticks(x_max) {
            let _ = write!(
                svg,
                "<line x1=\"{x:.1}\" x2=\"{x:.1}\" y1=\"{TOP}\" y2=\"{bottom}\"/>\
                 <text x=\"{x:.1}\" y=\"{bottom}\" dy=\"16\" text-anchor=\"middle\">{}</text>",
                short(tick),
                x = x_of(tick)
            );
        }
        let _ = write!(
            svg,
            "<text x=\"{}\" y=\"{HEIGHT}\" dy=\"-6\" text-anchor=\"middle\">throughput (ops/s)</text></g>\
             <line class=\"target\" x1=\"{LEFT}\" x2=\"{right}\" y1=\"{y:.1}\" y2=\"{y:.1}\"/>",
            LEFT.midpoint(right),
            y = y_of(self.target_us)
        );
        let median: fn(&Point) -> f64 = |point| point.p50_us;
        for (colour, latency) in [(MEDIAN_COLOUR, median), (TAIL_COLOUR, |it| it.percentile_us)] {
            let (mut path, mut marks) = (String::new(), String::new());
            for point in &points {
                let (x, y) = (x_of(point.throughput), y_of(latency(point)));
                let fill = if point.miss.is_some() { "#fff" } else { colour };
                let _ = write!(path, "{x:.1},{y:.1} ");
                let _ =
                    write!(marks, "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3\" fill=\"{fill}\"/>");
            }
            let _ = write!(svg, "<g stroke=\"{colour}\"><polyline points=\"{path}\"/>{marks}</g>");
        }
        let _ = write!(
            svg,
            "<text class=\"label\" x=\"{LEFT}\" dx=\"4\" y=\"{:.1}\" dy=\"-5\">target {}</text></svg>",
            y_of(self.target_us),
            time(self.target_us)
        );
        svg
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(points: &[(f64, f64)]) -> String {
        let point = |&(throughput, percentile_us): &(f64, f64)| Point {
            rate: throughput,
            throughput,
            p50_us: percentile_us / 4.0,
            percentile_us,
            hits: "100.0".to_owned(),
            miss: (percentile_us > 1_000.0).then_some("too slow"),
        };
        let text = || "<b>".to_owned();
        let page = Page {
            title: text(),
            conclusion: text(),
            percentile: 99.9,
            target_us: 1_000.0,
            points: points.iter().map(point).collect(),
            notes: vec![text()],
            command: text(),
            began: text(),
        };
        page.render()
    }

    #[test]
    fn points_lie_inside_the_plot_and_misses_are_hollow() {
        let page = page(&[(1e3, 80.0), (5e4, 300.0), (9e4, 2e6), (0.0, 0.0)]);
        assert_eq!(
            (page.matches("<circle").count(), page.matches("fill=\"#fff\"").count()),
            (6, 2)
        );
        for (attribute, bounds) in [("cx=\"", LEFT..WIDTH - RIGHT), ("cy=\"", TOP..HEIGHT - BOTTOM)]
        {
            for rest in page.split(attribute).skip(1) {
                let position: f64 = rest.split('"').next().unwrap().parse().unwrap();
                assert!(bounds.contains(&position), "{attribute}{position}");
            }
        }
        assert!(page.contains(">p99.9<") && !page.contains("<b>"));
    }

    #[test]
    fn page_without_points_has_no_undefined_number() {
        let page = page(&[]);
        assert!(page.contains("target 1 ms") && !page.contains("NaN") && !page.contains("\"inf"));
    }
}
