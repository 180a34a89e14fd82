//! A self-contained HTML page that shows one run or compares several: command, host and time, a table of
//! figures, latency by percentile, latency and throughput over time. Inline SVG, without scripts or external
//! resources.
//!
//! Invariant: a page contains the data that it was made from, so that another run can be added to it. All
//! input is escaped.

pub(crate) mod chart;
pub(crate) mod comparison;
pub(crate) mod events;
pub(crate) mod plot;
mod ratio;
pub(crate) mod sweep;

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use crate::page::chart::Metric;
use crate::page::comparison::{Compared, Comparison, Entry, Role};
use crate::page::plot::{GAP, Plot, escape, short, time};
use crate::report::{Kind, Report, Summary};

/// A run as a page shows it.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Run {
    /// The command that measured.
    pub command: String,
    /// Start time in UTC.
    pub began: String,
    /// The host of the load generator.
    pub host: String,
    /// Results of the run.
    pub summary: Summary,
    /// By kind of request: number of nines of each percentile, with its latency in microseconds.
    percentiles: Vec<(String, Vec<(f64, f64)>)>,
    /// Time line: seconds since the start; latency at p50, p99 and maximum, in microseconds; requests per
    /// second.
    steps: Vec<[f64; 5]>,
    /// Failed requests per second in each step; empty if none failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    errors: Vec<f64>,
    /// When nodes were lost and have returned, in seconds, each with its description.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    events: Vec<(f64, String)>,
}

impl Run {
    /// A run with its results, command and start time.
    #[must_use]
    pub fn new(report: &Report, summary: &Summary, command: String, began: String) -> Run {
        let by_percentile = |histogram: &hdrhistogram::Histogram<u64>| {
            let values = histogram.iter_quantiles(10).filter(|it| it.quantile_iterated_to() < 1.0);
            let point = |nines: f64, nanos: u64| (round(nines), round(nanos as f64 / 1000.0));
            values
                .map(|it| point(-(1.0 - it.quantile_iterated_to()).log10(), it.value_iterated_to()))
                .collect::<Vec<_>>()
        };
        let kinds = Kind::NAMED.map(|(kind, name)| (name, report.latencies(Some(kind))));
        let there = kinds.iter().filter(|(_, histogram)| !histogram.is_empty());
        let seconds = report.step_length().as_secs_f64();
        // The last step is incomplete: it would look like a drop.
        let is_whole = |index: usize| index == 0 || (index + 1) as f64 * seconds <= summary.seconds;
        let steps = report.steps.iter().enumerate().take_while(|(index, _)| is_whole(*index));
        let rate = |count: u64| count as f64 / seconds.min(summary.seconds.max(1e-9));
        let steps = steps.map(|(index, step)| {
            let mut latency = step.latency.clone();
            if let Some(expired) = report.step_errors.get(index).and_then(|it| it.expired.as_ref())
            {
                latency.add(expired).expect("equal bounds");
            }
            let at = |quantile: f64| latency.value_at_quantile(quantile) as f64 / 1000.0;
            let most = latency.max() as f64 / 1000.0;
            [(index as f64 + 0.5) * seconds, at(0.5), at(0.99), most, rate(step.latency.len())]
                .map(round)
        });
        let errors = report.step_errors.iter().filter(|_| summary.errors > 0);
        Run {
            command,
            began,
            host: host(),
            summary: summary.clone(),
            percentiles: there.map(|(name, it)| ((*name).to_owned(), by_percentile(it))).collect(),
            steps: steps.collect(),
            errors: errors.map(|errors| round(rate(errors.count))).collect(),
            events: report.outages.events().map(|(at, what)| (round(at), what)).collect(),
        }
    }

    /// A column of latencies over time. A step has none if nothing completed or expired in it, or if most of its
    /// requests failed: the latency of the others would hide the outage.
    fn latency_line(&self, column: usize) -> Vec<(f64, f64)> {
        let point = |(index, step): (usize, &[f64; 5])| {
            let is_outage =
                step[3] == 0.0 || self.errors.get(index).is_some_and(|errors| *errors > step[4]);
            (step[0], if is_outage { GAP } else { step[column] })
        };
        self.steps.iter().enumerate().map(point).collect()
    }

    /// Completed requests per second over time and, if there are any, failed ones.
    fn rate_lines(&self, names: [String; 2]) -> impl Iterator<Item = plot::Line> {
        let completed = self.steps.iter().map(|step| (step[0], step[4])).collect();
        let failed = self.steps.iter().zip(&self.errors).map(|(step, it)| (step[0], *it)).collect();
        names.into_iter().zip([completed, failed]).take(if self.errors.is_empty() { 1 } else { 2 })
    }

    /// A name that distinguishes it from other runs on a page.
    fn name(&self) -> String {
        let Summary { workload, connections, depth, .. } = &self.summary;
        format!("{workload}, {connections} x {depth}")
    }
}

/// Rounds to three decimal places, which is enough for a plot.
fn round(value: f64) -> f64 {
    (value * 1000.0).round() / 1000.0
}

/// Describes this host for comparisons.
pub(crate) fn host() -> String {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let cpus = read("/proc/cpuinfo");
    let models = cpus.lines().filter_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let models: Vec<&str> = models.map(|(_, model)| model).collect();
    let model = models.first().copied().unwrap_or("unknown CPU");
    let (name, kernel) = (read("/proc/sys/kernel/hostname"), read("/proc/sys/kernel/osrelease"));
    format!("{}: {} x {model}, Linux {}", name.trim(), models.len().max(1), kernel.trim())
}

/// Delimiters of the data in a page.
const DATA: (&str, &str) = ("<script type=\"application/json\" id=\"runs\">", "</script>");

/// The runs that a page shows.
///
/// # Errors
/// The page was not written by this program.
pub fn runs_of(page: &str) -> Result<Vec<Run>, String> {
    let data = page.split_once(DATA.0).and_then(|(_, rest)| rest.split_once(DATA.1));
    let (data, _) = data.ok_or("is not a page written by `annulus-bench run --html`")?;
    serde_json::from_str(data).map_err(|error| format!("contains no readable runs: {error}"))
}

/// Lines of text that accompany a run, such as warnings.
pub(crate) type Notes = Vec<String>;

/// Start of the notes in a page.
const NOTES: &str = "<script type=\"application/json\" id=\"notes\">";

/// The notes of each run on a page; empty if the page has none.
pub(crate) fn notes_of(page: &str) -> Vec<Notes> {
    let data = page.split_once(NOTES).and_then(|(_, rest)| rest.split_once(DATA.1));
    data.and_then(|(data, _)| serde_json::from_str(data).ok()).unwrap_or_default()
}

const STYLE: &str = "body{font:15px/1.5 system-ui,sans-serif;max-width:900px;margin:2em auto;padding:0 1em;\
    color:#222}h2{margin:1.6em 0 .2em}svg{width:100%;font-size:12px}polyline{fill:none;stroke-width:1.6;stroke-linecap:round}\
    .axis line{stroke:#ddd}.axis text{fill:#555}.unit{margin:0;color:#555;font-size:12px}\
    .legend{margin:0 0 .4em}.legend span{margin-right:1.4em}.legend span:before{content:\"\";display:inline-block;\
    width:1.2em;height:3px;margin:0 .4em .25em 0;background:var(--c)}.wide{overflow-x:auto}\
    table{border-collapse:collapse;white-space:nowrap}th,td{padding:.25em .8em .25em 0;text-align:right}\
    th:first-child,td:first-child{text-align:left}tr{border-bottom:1px solid #ddd}\
    .note{margin:.4em 0;padding-left:.7em;border-left:3px solid #c77f1a}\
    code{background:#f4f4f4;padding:.1em .3em;overflow-wrap:anywhere}\
    @media(max-width:600px){svg{font-size:22px}.minor{display:none}}";

/// Renders the page of these runs.
#[must_use]
pub fn render(runs: &[Run]) -> String {
    render_with_notes(runs, &[])
}

/// Renders the page of these runs, each followed by the notes with the same index.
pub(crate) fn render_with_notes(runs: &[Run], notes: &[Notes]) -> String {
    let title = match runs {
        [run] => format!("{} on {}", run.summary.workload, run.summary.target),
        _ => format!("{} runs", runs.len()),
    };
    let mut page = format!(
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width\"><title>annulus-bench: {title}</title>\
         <style>{STYLE}</style><h1>{title}</h1>",
        title = escape(&title)
    );
    page.push_str(&table(runs));
    for (number, run) in (1..).zip(runs) {
        let which = if runs.len() > 1 { format!("{number}. ") } else { String::new() };
        let _ = write!(
            page,
            "<p>{which}<code>{}</code><br>{}, {} connections, depth {}; {}, load from {}; annulus-bench \
             {}</p>",
            escape(&run.command),
            escape(&run.summary.target),
            run.summary.connections,
            run.summary.depth,
            escape(&run.began),
            escape(&run.host),
            env!("CARGO_PKG_VERSION")
        );
        for note in notes.get(number - 1).into_iter().flatten() {
            let _ = write!(page, "<p class=\"note\">{}</p>", escape(note));
        }
    }
    plots(runs).iter().for_each(|plot| page.push_str(&plot.to_html()));
    // Text of a run must not end the element.
    let data = serde_json::to_string(runs).unwrap_or_default().replace('<', "\\u003c");
    if !notes.is_empty() {
        let notes = serde_json::to_string(notes).unwrap_or_default().replace('<', "\\u003c");
        let _ = write!(page, "{NOTES}{notes}{}", DATA.1);
    }
    let _ = writeln!(page, "{}{data}{}</html>", DATA.0, DATA.1);
    page
}

/// Renders a page of several servers under the same loads: by load, the runs with the names of their servers.
#[must_use]
pub fn comparison(loads: &[(String, Vec<(String, Run)>)]) -> String {
    let roles = || std::iter::once(Role::Own).chain(std::iter::repeat(Role::Other));
    let workload = |(title, runs): &(String, Vec<(String, Run)>)| Compared {
        id: String::new(),
        tls: None,
        title: title.clone(),
        metric: Metric::Throughput,
        entries: (runs.iter().cloned().zip(roles()))
            .map(|((server, run), role)| Entry::of_run(server, role, run))
            .collect(),
    };
    let (conditions, warnings) = Default::default();
    let workloads = loads.iter().map(workload).collect();
    Comparison { conditions, warnings, workloads }.to_html()
}

fn latency_by_percentile(lines: Vec<plot::Line>) -> Plot<'static> {
    Plot {
        title: "Latency by percentile",
        x_label: "percentile",
        y_label: "latency",
        x_marks: &[
            (0.0, "0"),
            (0.301, "50"),
            (1.0, "90"),
            (2.0, "99"),
            (3.0, "99.9"),
            (4.0, "99.99"),
        ],
        has_times: true,
        lines,
        events: Vec::new(),
    }
}

/// One row per run.
fn table(runs: &[Run]) -> String {
    let has_cpu = runs.iter().any(|run| cpu(run).is_some());
    let heads = ["run", "ops/s", "p50", "p90", "p99", "p99.9", "max", "errors"];
    let mut html = String::from("<div class=\"wide\"><table><tr>");
    for head in heads.into_iter().chain(has_cpu.then_some("server CPU")) {
        let _ = write!(html, "<th>{head}</th>");
    }
    for (number, run) in (1..).zip(runs) {
        let Summary { throughput_ops, latency_us: it, errors, .. } = &run.summary;
        let name = if runs.len() > 1 { format!("{number}. {}", run.name()) } else { run.name() };
        let mut cells = vec![escape(&name), short(*throughput_ops)];
        cells.extend([it.p50, it.p90, it.p99, it.p999, it.max].map(time));
        cells.push(errors.to_string());
        cells.extend(has_cpu.then(|| cpu(run).map_or("-".to_owned(), time)));
        html.push_str("</tr><tr>");
        cells.iter().for_each(|cell| html.push_str(&format!("<td>{cell}</td>")));
    }
    html.push_str("</tr></table></div>");
    html
}

/// CPU time of the server per operation.
pub(crate) fn cpu(run: &Run) -> Option<f64> {
    run.summary.server.as_ref()?.cpu_us_per_op
}

fn plots(runs: &[Run]) -> [Plot<'static>; 3] {
    let numbered = |number: usize, run: &Run, what: &str| format!("{number}. {}{what}", run.name());
    let (mut percentiles, mut latencies, mut rates) = (Vec::new(), Vec::new(), Vec::new());
    match runs {
        [run] => {
            percentiles.clone_from(&run.percentiles);
            for (name, column) in [("p50", 1), ("p99", 2), ("max", 3)] {
                latencies.push((name.to_owned(), run.latency_line(column)));
            }
            rates.extend(run.rate_lines(["all", "errors"].map(str::to_owned)));
        }
        _ => {
            for (number, run) in (1..).zip(runs) {
                for (kind, points) in &run.percentiles {
                    let what =
                        if run.percentiles.len() > 1 { format!(": {kind}") } else { String::new() };
                    percentiles.push((numbered(number, run, &what), points.clone()));
                }
                latencies.push((numbered(number, run, ": p99"), run.latency_line(2)));
                rates.extend(
                    run.rate_lines(["", ": errors"].map(|what| numbered(number, run, what))),
                );
            }
        }
    }
    let mut events = Vec::new();
    for (number, run) in (1..).zip(runs) {
        let which = if runs.len() > 1 { format!("{number}. ") } else { String::new() };
        events.extend(run.events.iter().map(|(at, what)| (*at, format!("{which}{what}"))));
    }
    [
        latency_by_percentile(percentiles),
        Plot {
            title: "Latency over time",
            x_label: "seconds",
            y_label: "latency",
            x_marks: &[],
            has_times: true,
            lines: latencies,
            events: events.clone(),
        },
        Plot {
            title: "Throughput over time",
            x_label: "seconds",
            y_label: "requests/s",
            x_marks: &[],
            has_times: false,
            lines: rates,
            events,
        },
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::target::Reply;
    use std::time::{Duration, Instant};

    #[expect(clippy::disallowed_methods, reason = "a report is about wall-clock instants")]
    fn run(target: &str) -> Run {
        let (mut report, begin) = (Report::default(), Instant::now());
        report.begin(begin);
        for i in 0..2100 {
            let at = begin + Duration::from_millis(i);
            report.done(Kind::Read, Duration::from_micros(50 + i % 90), at, true);
        }
        report.end(begin + Duration::from_millis(2100));
        let summary = report.summary(target, "get");
        Run::new(&report, &summary, "annulus-bench run '</script>'".into(), "2026-01-31".into())
    }

    #[test]
    fn page_is_complete_and_escapes_its_input() {
        let page = render(&[run("<b>")]);
        assert!(page.starts_with("<!doctype html>") && page.ends_with("</html>\n"));
        assert!(page.contains("get on &lt;b&gt;") && !page.contains("<b>"));
        assert_eq!((page.matches("<svg").count(), page.matches("</script>").count()), (3, 1));
        assert!(!page.contains("NaN") && !page.contains("http"), "nothing undefined or fetched");
    }

    #[test]
    fn comparison_has_a_table_and_curves_for_each_load() {
        let runs = || vec![("<b>ours".to_owned(), run("a")), ("theirs".to_owned(), run("b"))];
        let page = comparison(&[("reads".to_owned(), runs()), ("writes".to_owned(), runs())]);
        assert_eq!((page.matches("<svg").count(), page.matches("<polyline").count()), (2, 4));
        assert!(
            page.contains("&lt;b&gt;ours") && !page.contains("<b>") && !page.contains("<script")
        );
    }

    #[test]
    fn notes_are_shown_escaped_and_can_be_read_back() {
        let notes = [vec![], vec!["warning: </script>".to_owned()]];
        let page = render_with_notes(&[run("a"), run("b")], &notes);
        assert_eq!(page.matches("<p class=\"note\">warning: &lt;/script&gt;</p>").count(), 1);
        assert_eq!((notes_of(&page), runs_of(&page).unwrap().len()), (notes.to_vec(), 2));
        assert!(notes_of(&render(&[run("a")])).is_empty());
    }

    #[test]
    fn partial_last_step_shows_no_throughput_drop() {
        let run = run("a");
        assert_eq!(run.steps.len(), 8);
        assert!(run.steps.iter().all(|step| step[4] > 900.0), "{:?}", run.steps);
    }

    #[test]
    fn outage_is_a_shaded_gap_and_never_a_low_latency() {
        let (mut report, begin) =
            (Report::new(crate::report::Timeline::Bounded), crate::clock::now());
        let at = |step: u32| begin + Duration::from_millis(250) * step;
        report.begin(begin);
        for step in [0, 2, 3, 4] {
            report.done(Kind::Read, Duration::from_millis(1), at(step), true);
        }
        (0..2).for_each(|_| report.fail(Kind::Read, &Reply::NotStarted(String::new()), at(3)));
        report.expire(Kind::Read, Duration::from_secs(1), at(4), 1);
        report.end(at(6));
        let run = Run::new(&report, &report.summary("", ""), String::new(), String::new());
        let powers: Vec<String> =
            run.latency_line(3).iter().map(|it| format!("{:.0}", it.1.log10())).collect();
        assert_eq!(powers, ["3", "NaN", "3", "NaN", "6", "NaN"]);
        let page = render(&[run]);
        assert_eq!(page.matches("<rect class=\"gap\"").count(), 3);
        assert!(page.contains(">errors</span>") && !page.contains("NaN"));
    }

    #[test]
    fn lost_node_is_marked_on_both_time_lines() {
        let (mut report, begin) = (Report::default(), crate::clock::now());
        let at = |millis| begin + Duration::from_millis(millis);
        report.begin(begin);
        (0..2000).for_each(|it| report.done(Kind::Read, Duration::from_millis(1), at(it), true));
        report.node_lost("<db>:1", &std::io::Error::other(""), at(500));
        report.node_reached("<db>:1", at(1999));
        report.end(at(2000));
        let run = Run::new(&report, &report.summary("", ""), String::new(), String::new());
        let page = render(&runs_of(&render(&[run])).unwrap());
        assert_eq!(
            ["lost", "returned"]
                .map(|it| page.matches(&format!(">&lt;db&gt;:1 {it}</text>")).count()),
            [2, 2]
        );
    }

    #[test]
    fn second_run_is_appended_to_the_page() {
        let mut runs = runs_of(&render(&[run("first")])).unwrap();
        runs.push(run("second"));
        let page = render(&runs);
        assert!(page.contains("<h1>2 runs</h1>"));
        assert!(
            page.contains(">first, ")
                && page.contains(">second, ")
                && page.contains("2. get, 0 x 0")
        );
        assert_eq!(runs_of(&page).unwrap().len(), 2);
        assert!(runs_of("<html></html>").unwrap_err().contains("not a page"));
    }
}
