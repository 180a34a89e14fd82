//! Formats a comparison as text and as JSON.
//!
//! Invariant: the JSON fields `workload` and `servers` keep their released form.

use std::fmt::Write as _;

use serde_json::json;

use crate::page::comparison::{Compared, Comparison, Entry};
use crate::page::cpu;

/// The name of a server with its durability.
fn label(entry: &Entry) -> String {
    format!("{}, keeps {}", entry.server, entry.info.keeps)
}

pub(super) fn json(comparison: &Comparison) -> String {
    let server = |entry: &Entry| json!([label(entry), entry.run.summary]);
    let details = |entry: &Entry| {
        let info = &entry.info;
        json!({
            "server": entry.server,
            "version": info.version,
            "command": info.commands.join("\n"),
            "guarantee": info.guarantee,
            "server_io": info.backend.as_ref().map(|backend| backend.server_io),
            "rounds": entry.rounds,
            "limits": entry.limits,
            "memory_bytes": entry.memory_bytes,
            "writer": entry.writer.as_ref().map(|run| &run.summary),
            "warnings": comparison.warnings.iter().chain(&entry.warnings).collect::<Vec<_>>(),
        })
    };
    let workload = |it: &Compared| {
        json!({
            "workload": it.title,
            "id": it.id,
            "tls": it.tls,
            "servers": it.entries.iter().map(server).collect::<Vec<_>>(),
            "details": it.entries.iter().map(details).collect::<Vec<_>>(),
            "ratios": it.ratios(),
        })
    };
    format!("{}\n", comparison.workloads.iter().map(workload).collect::<serde_json::Value>())
}

pub(super) fn table(comparison: &Comparison) -> String {
    let figure = |value: Option<f64>| value.map_or("-".to_owned(), |value| format!("{value:.2}"));
    let mut text = comparison.conditions.join("\n") + "\n";
    for (server, guarantee) in comparison.guarantees() {
        let _ = writeln!(text, "{server}: {guarantee}");
    }
    for workload in &comparison.workloads {
        let Compared { title, entries, .. } = workload;
        let _ = writeln!(
            text,
            "\n{title:48} {:>12} {:>9} {:>9} {:>12} {:>9}",
            "ops/s", "p50 us", "p99 us", "CPU us/op", "relative"
        );
        for entry @ Entry { run, .. } in entries {
            let relative = cpu(run).zip(cpu(&entries[0].run)).map(|(cpu, own)| cpu / own);
            let _ = writeln!(
                text,
                "  {:46} {:>12.0} {:>9} {:>9} {:>12} {:>9}",
                label(entry),
                run.summary.throughput_ops,
                crate::counts::latency_cell(run.summary.latency_us.p50),
                crate::counts::latency_cell(run.summary.latency_us.p99),
                figure(cpu(run)),
                figure(relative)
            );
        }
        for ratio in workload.ratios() {
            let _ = writeln!(text, "    {ratio}");
        }
        for entry in entries {
            let writes =
                entry.writer.iter().map(|it| format!("{:.0} writes/s", it.summary.throughput_ops));
            let warnings = entry.warnings.iter().map(|warning| format!("warning: {warning}"));
            for note in writes.chain(entry.limits.iter().map(ToString::to_string)).chain(warnings) {
                let _ = writeln!(text, "    {}: {note}", entry.server);
            }
        }
    }
    for warning in &comparison.warnings {
        let _ = writeln!(text, "warning: {warning}");
    }
    text
}
