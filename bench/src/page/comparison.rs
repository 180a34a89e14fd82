//! The results of `compare`, and their page: a summary, bar charts, tables, versions and command lines.
//!
//! Invariants: the entries of Annulus come first in each workload. The summary names the best other server, whether
//! or not that server wins. All input is escaped.

use std::fmt::Write as _;

use super::chart::{Chart, Metric, grouped};
use super::plot::{escape, time};
use super::ratio::{Ratio, Rounds};
use super::{Run, STYLE, cpu, latency_by_percentile};
use crate::backend::Backend;
use crate::limits::Multiple;
use crate::report::Summary;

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
    pub(crate) workloads: Vec<Compared>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Role {
    /// The build of Annulus that the summary describes.
    Own,
    /// Another build of Annulus.
    Baseline,
    #[default]
    Other,
}

#[derive(Clone, Default)]
pub(crate) struct ServerInfo {
    pub(crate) role: Role,
    /// Two builds of Annulus are compared only in the same mode.
    pub(crate) mode: &'static str,
    /// What a cluster guarantees.
    pub(crate) guarantee: Option<String>,
    /// What survives when its machine fails.
    pub(crate) keeps: &'static str,
    pub(crate) version: String,
    /// The command line of each node.
    pub(crate) commands: Vec<String>,
    /// The I/O back end, if the server is a build of Annulus.
    pub(crate) backend: Option<Backend>,
}

/// The results of one workload.
pub(crate) struct Compared {
    pub(crate) id: String,
    /// The value of `--tls`, for clusters.
    pub(crate) tls: Option<&'static str>,
    pub(crate) title: String,
    pub(crate) metric: Metric,
    pub(crate) entries: Vec<Entry>,
}

/// The result of one server under one workload.
pub(crate) struct Entry {
    pub(crate) server: String,
    pub(crate) info: ServerInfo,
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
    pub(super) fn of_run(server: String, role: Role, run: Run) -> Entry {
        let (rounds, limits, warnings) = Default::default();
        let info = ServerInfo { role, ..ServerInfo::default() };
        Entry { server, info, run, writer: None, rounds, limits, memory_bytes: None, warnings }
    }

    fn rounds(&self) -> Rounds<'_> {
        Rounds { server: &self.server, median: &self.run.summary, all: &self.rounds }
    }

    fn multiple(&self, name: &str) -> Option<String> {
        let found = self.limits.iter().find(|it| it.name == name)?;
        Some(format!("{:.2}×", found.multiple))
    }
}

impl Compared {
    /// The chart of the servers with these roles.
    fn chart(&self, roles: &[Role]) -> Chart {
        let bar = |it: &Entry| Some((it.server.clone(), self.metric.of(&it.run.summary)?));
        let bars = self
            .entries
            .iter()
            .filter(|it| roles.contains(&it.info.role))
            .filter_map(bar)
            .collect();
        let drawn = |own| self.others(own).filter(|it| roles.contains(&it.info.role));
        let pairs = self.own().flat_map(|own| drawn(own).map(move |other| (own, other)));
        let caveats = pairs
            .filter_map(|(own, other)| {
                Ratio::new(self.metric, own.rounds(), other.rounds())?.caveat()
            })
            .collect();
        let (title, own_bars) = (self.title.clone(), self.own().count());
        Chart { title, metric: self.metric, bars, own_bars, caveats }
    }

    fn own(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| entry.info.role == Role::Own)
    }

    /// The servers with which an entry of Annulus is compared.
    fn others<'a>(&'a self, own: &'a Entry) -> impl Iterator<Item = &'a Entry> {
        self.entries.iter().filter(|other| match other.info.role {
            Role::Own => false,
            Role::Baseline => other.info.mode == own.info.mode,
            Role::Other => true,
        })
    }

    /// The ratios of the workload's figure and of the CPU time, between Annulus and each other server.
    pub(crate) fn ratios(&self) -> Vec<Ratio> {
        let mut metrics = vec![self.metric, Metric::Cpu];
        metrics.dedup();
        let pairs = || self.own().flat_map(|own| self.others(own).map(move |other| (own, other)));
        let of_metric = |metric| {
            pairs().filter_map(move |(own, other)| Ratio::new(metric, own.rounds(), other.rounds()))
        };
        metrics.into_iter().flat_map(of_metric).collect()
    }

    /// For each entry of Annulus, one sentence that compares it with the best other server.
    fn summary(&self) -> Vec<String> {
        let metric = self.metric;
        let sign = if metric == Metric::Throughput { -1.0 } else { 1.0 };
        // The baseline counts only if there is no other database.
        let rank = |it: &Entry| {
            (
                it.info.role == Role::Baseline,
                metric.of(&it.run.summary).map_or(f64::MAX, |it| sign * it),
            )
        };
        let sentence = |own: &Entry| {
            let best =
                self.others(own).reduce(|one, two| if rank(two) < rank(one) { two } else { one });
            let value = metric.format(metric.of(&own.run.summary)?);
            let result =
                match best.and_then(|other| Ratio::new(metric, own.rounds(), other.rounds())) {
                    Some(ratio) => ratio.to_string(),
                    None => format!("{} has a {} of {value}", own.server, metric.name()),
                };
            Some(format!("{}: {result}.", self.title))
        };
        self.own().filter_map(sentence).collect()
    }

    /// A column for each server, and a row for each figure that a server has.
    fn table(&self) -> String {
        let range = |entry: &Entry| {
            let (least, most) = entry.rounds().range(self.metric)?;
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
        html += "<details><summary>All ratios</summary><ul>";
        html.extend(
            self.ratios().iter().map(|it| format!("<li>{}.</li>", escape(&it.to_string()))),
        );
        html += "</ul></details>";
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
        let mut charts: Vec<Chart> =
            self.workloads.iter().map(|it| it.chart(&[Role::Own, Role::Other])).collect();
        for chart in &mut charts {
            chart.title.get_mut(..1).into_iter().for_each(str::make_ascii_uppercase);
        }
        charts
    }

    /// The name of each cluster, with what it guarantees.
    pub(crate) fn guarantees(&self) -> impl Iterator<Item = (&str, &str)> {
        let entries = self.workloads.iter().take(1).flat_map(|workload| &workload.entries);
        entries.filter_map(|entry| Some((entry.server.as_str(), entry.info.guarantee.as_deref()?)))
    }

    pub(crate) fn to_html(&self) -> String {
        let mut page = format!(
            "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\">\
             <meta name=\"viewport\" content=\"width=device-width\"><title>annulus-bench: comparison</title>\
             <style>{STYLE}{OWN_STYLE}</style><h1>Comparison</h1><p>{}</p><ul>",
            escape(&self.conditions.join(" "))
        );
        let sentences = self.workloads.iter().flat_map(Compared::summary);
        page.extend(sentences.map(|sentence| format!("<li>{}</li>", escape(&sentence))));
        page += "</ul><p class=\"unit\">A range in parentheses covers the ratios between all rounds.</p>";
        for (server, guarantee) in self.guarantees() {
            let _ =
                write!(page, "<p><strong>{}</strong>: {}</p>", escape(server), escape(guarantee));
        }
        page.extend(self.warnings.iter().map(|warning| note(&format!("Warning: {warning}"))));
        let entries = self.workloads.iter().flat_map(|workload| &workload.entries);
        if entries.clone().any(|entry| !entry.warnings.is_empty()) {
            page += &note("Some measurements have warnings. They are listed below the tables.");
        }
        page += "<div class=\"charts\">";
        page.extend(
            self.workloads.iter().map(|workload| {
                workload.chart(&[Role::Own, Role::Baseline, Role::Other]).to_html()
            }),
        );
        page += "</div><h2>Results</h2><p>The servers were measured alternately, and each result is from the \
                 median round. A <i>limit</i> is what this host achieves with bare network and disk I/O.</p>";
        page.extend(self.workloads.iter().map(Compared::details));
        page += "<h2>Versions and command lines</h2>";
        if let Some(Entry { run, .. }) = entries.clone().next() {
            let (host, began) = (escape(&run.host), escape(&run.began));
            let _ =
                write!(page, "<p>{host}; {began}; annulus-bench {}</p>", env!("CARGO_PKG_VERSION"));
        }
        let mut listed = Vec::new();
        for Entry { server, info: ServerInfo { keeps, version, commands, .. }, .. } in entries {
            if !commands.is_empty() && !listed.contains(&commands) {
                listed.push(commands);
                let (name, version) =
                    (escape(server.split(' ').next().unwrap_or(server)), escape(version));
                let _ = write!(
                    page,
                    "<p><strong>{name}</strong>: {version}. After a power failure, it keeps {keeps}."
                );
                page.extend(commands.iter().map(|it| format!("<br><code>{}</code>", escape(it))));
                page += "</p>";
            }
        }
        page + "</html>\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Report;

    /// An entry whose rounds have these results. The first one is the median.
    fn entry(server: &str, role: Role, values: &[f64]) -> Entry {
        let round = |value: &f64| {
            let mut summary = Report::default().summary("", "");
            (summary.throughput_ops, summary.reads_us.p99) = (*value, *value);
            summary
        };
        let rounds: Vec<Summary> = values.iter().map(round).collect();
        let run = Run::new(&Report::default(), &rounds[0], String::new(), String::new());
        Entry { rounds, ..Entry::of_run(server.to_owned(), role, run) }
    }

    fn compared(metric: Metric, entries: Vec<Entry>) -> Compared {
        Compared { id: String::new(), tls: None, title: "reads".to_owned(), metric, entries }
    }

    #[test]
    fn summary_names_the_best_other_database_even_if_it_wins() {
        let results = [
            ("annulus", Role::Own, 100.0),
            ("baseline", Role::Baseline, 900.0),
            ("a", Role::Other, 25.0),
            ("b", Role::Other, 200.0),
        ];
        for (metric, count, expected) in [
            (Metric::Throughput, 4, "0.50 times the throughput of b (0.50 to 0.50)"),
            (Metric::ReadP99, 4, "4.00 times the p99 latency of a (4.00 to 4.00)"),
            (Metric::Throughput, 2, "0.11 times the throughput of baseline (0.11 to 0.11)"),
            (Metric::ReadP99, 1, "a p99 latency of 100 us"),
        ] {
            let entries =
                results[..count].iter().map(|(name, role, it)| entry(name, *role, &[*it; 3]));
            let summary = compared(metric, entries.collect()).summary();
            assert_eq!(summary, [format!("reads: annulus has {expected}.")]);
        }
    }

    #[test]
    fn ratio_is_claimed_only_if_enough_rounds_are_apart() {
        for (rounds, expected) in [
            (&[50.0, 40.0, 80.0][..], "a has 2.00 times the throughput of b (1.12 to 3.00)"),
            (
                &[50.0, 40.0, 90.0],
                "no clear difference in throughput: their rounds overlap (1.00 to 3.00)",
            ),
            (&[50.0, 40.0], "requires at least 3 rounds"),
        ] {
            let entries =
                vec![entry("a", Role::Own, &[100.0, 90.0, 120.0]), entry("b", Role::Other, rounds)];
            let compared = compared(Metric::Throughput, entries);
            let summary = compared.summary().concat();
            assert!(summary.contains(expected), "{summary}");
            let image = crate::page::chart::svg(&[compared.chart(&[Role::Own, Role::Other])], &[]);
            assert_eq!(
                image.contains(">No clear difference: a and b<"),
                !summary.contains("times")
            );
        }
    }

    #[test]
    fn baseline_is_compared_only_in_the_same_mode() {
        let entries =
            [("a", Role::Own, "x"), ("b", Role::Baseline, "x"), ("c", Role::Baseline, "y")];
        let entries = entries.map(|(name, role, mode)| {
            let mut entry = entry(name, role, &[1.0]);
            entry.info.mode = mode;
            entry
        });
        let ratios = serde_json::json!(compared(Metric::Throughput, entries.into()).ratios());
        assert!(ratios[0]["other"] == "b" && ratios[1].is_null(), "{ratios}");
    }
}
