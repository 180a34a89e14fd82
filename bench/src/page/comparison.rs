//! The results of `compare`, and their page: a summary, bar charts, tables, versions and command lines.
//!
//! Invariants: the first entry of each workload is the one that the summary describes. The summary names the
//! best other server, whether or not that server wins. All input is escaped.

use std::fmt::Write as _;

use super::chart::{Chart, Metric, grouped};
use super::plot::{escape, time};
use super::{Run, STYLE, cpu, latency_by_percentile};
use crate::backend::Backend;
use crate::limits::Multiple;
use crate::report::Summary;

/// The name of another build of Annulus.
pub(crate) const BASELINE: &str = "baseline";

const OWN_STYLE: &str = "h3{margin:1.2em 0 0;font-size:1em}h3:first-letter,li:first-letter{text-transform:uppercase}\
    .charts{display:grid;grid-template-columns:repeat(auto-fit,minmax(min(340px,100%),1fr));gap:0 3em}\
    .bars{display:grid;grid-template-columns:auto 1fr 4.8em;gap:.25em .6em;align-items:center;margin-top:.3em}\
    .bars i{height:1.2em;min-width:1px}.bars strong{text-align:right;font-weight:400}ul{padding-left:1.2em}\
    td:first-child{white-space:normal}table{margin:.4em 0}details{margin:.4em 0}details h2{font-size:1em}\
    .legend span{display:inline-block}code{font-size:13px}\
    @media(max-width:600px){table{font-size:13px}}";

pub(crate) struct Comparison {
    /// What was equal for all servers.
    pub(crate) conditions: Vec<String>,
    pub(crate) warnings: Vec<String>,
    /// In the order of each workload's entries.
    pub(crate) servers: Vec<ServerInfo>,
    pub(crate) workloads: Vec<Compared>,
}

pub(crate) struct ServerInfo {
    pub(crate) name: &'static str,
    /// What survives when its machine fails.
    pub(crate) keeps: &'static str,
    pub(crate) version: String,
    pub(crate) command: String,
    /// The I/O back end, if the server is a build of Annulus.
    pub(crate) backend: Option<Backend>,
}

/// The results of one workload.
pub(crate) struct Compared {
    pub(crate) id: String,
    pub(crate) title: String,
    pub(crate) metric: Metric,
    pub(crate) entries: Vec<Entry>,
}

/// The result of one server under one workload.
pub(crate) struct Entry {
    pub(crate) server: String,
    /// The median round, and the overwrites that ran during it.
    pub(crate) run: Run,
    pub(crate) writer: Option<Run>,
    /// All rounds, in the order in which they ran.
    pub(crate) rounds: Vec<Summary>,
    pub(crate) limits: Vec<Multiple>,
    /// The most memory at the end of a round, including the page cache.
    pub(crate) memory_bytes: Option<u64>,
    pub(crate) warnings: Vec<String>,
}

impl Entry {
    pub(super) fn of_run(server: String, run: Run) -> Entry {
        let (rounds, limits, warnings) = Default::default();
        Entry { server, run, writer: None, rounds, limits, memory_bytes: None, warnings }
    }

    fn multiple(&self, name: &str) -> Option<String> {
        let found = self.limits.iter().find(|it| it.name == name)?;
        Some(format!("{:.2}×", found.multiple))
    }
}

impl Compared {
    fn chart(&self) -> Chart {
        let bar = |it: &Entry| Some((it.server.clone(), self.metric.of(&it.run.summary)?));
        let bars = self.entries.iter().filter_map(bar).collect();
        Chart { title: self.title.clone(), metric: self.metric, bars }
    }

    /// One sentence that compares the first server with the best other one.
    fn summary(&self) -> Option<String> {
        let (metric, bars) = (self.metric, self.chart().bars);
        let ((name, value), others) = bars.split_first()?;
        let sign = if metric == Metric::Throughput { -1.0 } else { 1.0 };
        // The baseline counts only if there is no other database.
        let rank = |bar: &(String, f64)| (bar.0 == BASELINE, sign * bar.1);
        let best = others.iter().reduce(|one, two| if rank(two) < rank(one) { two } else { one });
        let result = match best {
            Some((other, its_value)) => format!(
                "<strong>{:.2} times</strong> the {} of {}",
                value / its_value,
                metric.name(),
                escape(other)
            ),
            None => format!("a {} of <strong>{}</strong>", metric.name(), metric.format(*value)),
        };
        Some(format!("{}: {} has {result}.", escape(&self.title), escape(name)))
    }

    /// A column for each server, and a row for each figure that a server has.
    fn table(&self) -> String {
        let range = |entry: &Entry| {
            let values = || entry.rounds.iter().filter_map(|it| self.metric.of(it));
            let (least, most) = (values().reduce(f64::min)?, values().reduce(f64::max)?);
            Some(format!("{}<br>to {}", self.metric.format(least), self.metric.format(most)))
        };
        let range_name = format!("{} in all rounds", self.metric.name());
        type Cell<'a> = &'a dyn Fn(&Entry) -> Option<String>;
        let rows: [(&str, Cell<'_>); 12] = [
            ("requests/s", &|it| Some(grouped(it.run.summary.throughput_ops))),
            ("requests/s over the limit", &|it| it.multiple("throughput_ops")),
            ("CPU per request", &|it| cpu(&it.run).map(|micros| format!("{micros:.2} us"))),
            ("CPU over the limit", &|it| it.multiple("cpu_per_op_us")),
            ("p50", &|it| Some(time(it.run.summary.latency_us.p50))),
            ("p50 over the limit", &|it| it.multiple("read_p50_us")),
            ("p99", &|it| Some(time(it.run.summary.latency_us.p99))),
            ("p99.9", &|it| Some(time(it.run.summary.latency_us.p999))),
            ("overwrites/s", &|it| Some(grouped(it.writer.as_ref()?.summary.throughput_ops))),
            ("disk reads per GET", &|it| {
                Some(format!("{:.2}", it.run.summary.server?.disk_reads_per_get?))
            }),
            ("memory with page cache", &|it| Some(format!("{} MiB", it.memory_bytes? >> 20))),
            (&range_name, &range),
        ];
        let mut html = String::from("<div class=\"wide\"><table><tr><th>");
        html.extend(self.entries.iter().map(|entry| format!("<th>{}", escape(&entry.server))));
        for (name, cell) in rows {
            let cells: Vec<_> = self.entries.iter().map(cell).collect();
            if cells.iter().any(Option::is_some) {
                let _ = write!(html, "<tr><td>{name}");
                html.extend(cells.iter().map(|it| format!("<td>{}", it.as_deref().unwrap_or("-"))));
            }
        }
        html + "</table></div>"
    }

    fn details(&self) -> String {
        let mut html = format!("<h3>{}</h3>{}", escape(&self.title), self.table());
        for limit in self.entries.iter().take(1).flat_map(|entry| &entry.limits) {
            let _ = write!(html, "<p class=\"unit\">{}</p>", escape(&limit.definition()));
        }
        for Entry { server, warnings, .. } in &self.entries {
            html.extend(warnings.iter().map(|warning| note(&format!("{server}: {warning}"))));
        }
        let curves = self.entries.iter().flat_map(|entry| {
            entry.run.percentiles.iter().map(|(_, points)| (entry.server.clone(), points.clone()))
        });
        html += "<details><summary>Latency curves and load commands</summary>";
        html += &latency_by_percentile(curves.collect()).to_html();
        for run in self.entries.iter().flat_map(|it| [&it.run].into_iter().chain(&it.writer)) {
            let _ = write!(html, "<p><code>{}</code></p>", escape(&run.command));
        }
        html + "</details>"
    }
}

fn note(text: &str) -> String {
    format!("<p class=\"note\">{}</p>", escape(text))
}

impl Comparison {
    /// The charts without the baseline.
    pub(crate) fn headline_charts(&self) -> Vec<Chart> {
        let mut charts: Vec<Chart> = self.workloads.iter().map(Compared::chart).collect();
        for chart in &mut charts {
            chart.bars.retain(|(name, _)| name != BASELINE);
            chart.title.get_mut(..1).into_iter().for_each(str::make_ascii_uppercase);
        }
        charts
    }

    pub(crate) fn to_html(&self) -> String {
        let mut page = format!(
            "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\">\
             <meta name=\"viewport\" content=\"width=device-width\"><title>annulus-bench: comparison</title>\
             <style>{STYLE}{OWN_STYLE}</style><h1>Comparison</h1><p>{}</p><ul>",
            escape(&self.conditions.join(" "))
        );
        let sentences = self.workloads.iter().filter_map(Compared::summary);
        page.extend(sentences.map(|sentence| format!("<li>{sentence}</li>")));
        page += "</ul>";
        page.extend(self.warnings.iter().map(|warning| note(&format!("Warning: {warning}"))));
        let mut entries = self.workloads.iter().flat_map(|workload| &workload.entries);
        if entries.clone().any(|entry| !entry.warnings.is_empty()) {
            page += &note("Some measurements have warnings. They are listed below the tables.");
        }
        page += "<div class=\"charts\">";
        page.extend(self.workloads.iter().map(|workload| workload.chart().to_html()));
        page += "</div><h2>Results</h2><p>The servers were measured alternately, and each result is from the \
                 median round. A <i>limit</i> is what this host achieves with bare network and disk I/O.</p>";
        page.extend(self.workloads.iter().map(Compared::details));
        page += "<h2>Versions and command lines</h2>";
        if let Some(Entry { run, .. }) = entries.next() {
            let (host, began) = (escape(&run.host), escape(&run.began));
            let _ =
                write!(page, "<p>{host}; {began}; annulus-bench {}</p>", env!("CARGO_PKG_VERSION"));
        }
        for ServerInfo { name, keeps, version, command, .. } in &self.servers {
            let _ = write!(
                page,
                "<p><strong>{name}</strong>: {}. After a power failure, it keeps {keeps}.<br><code>{}</code></p>",
                escape(version),
                escape(command)
            );
        }
        page + "</html>\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Report;

    fn compared(metric: Metric, results: &[(&str, f64)]) -> Compared {
        let entry = |(server, value): &(&str, f64)| {
            let mut summary = Report::default().summary("", "");
            (summary.throughput_ops, summary.reads_us.p99) = (*value, *value);
            let run = Run::new(&Report::default(), &summary, String::new(), String::new());
            Entry::of_run((*server).to_owned(), run)
        };
        let entries = results.iter().map(entry).collect();
        Compared { id: String::new(), title: "reads".to_owned(), metric, entries }
    }

    #[test]
    fn summary_names_the_best_other_database_even_if_it_wins() {
        let results = [("annulus", 100.0), (BASELINE, 900.0), ("a", 25.0), ("b", 200.0)];
        for (metric, count, expected) in [
            (Metric::Throughput, 4, "<strong>0.50 times</strong> the throughput of b"),
            (Metric::ReadP99, 4, "<strong>4.00 times</strong> the p99 latency of a"),
            (Metric::Throughput, 2, "<strong>0.11 times</strong> the throughput of baseline"),
            (Metric::ReadP99, 1, "a p99 latency of <strong>100 us</strong>"),
        ] {
            let summary = compared(metric, &results[..count]).summary();
            assert_eq!(summary, Some(format!("reads: annulus has {expected}.")));
        }
    }
}
