//! Formats the result of `run` as text.

use super::Measurement;
use crate::report::Latency;

/// Formats the result as text.
pub(super) fn table(measured: &Measurement) -> String {
    use std::fmt::Write as _;
    let Measurement { summary, generator, .. } = measured;
    let mut text = String::new();
    let mut line = |args: std::fmt::Arguments<'_>| {
        writeln!(text, "{args}").expect("a string takes all");
    };
    line(format_args!(
        "{} on {}: {} connections, depth {}{}",
        summary.workload,
        summary.target,
        summary.connections,
        summary.depth,
        measured.batch.map(|size| format!(", batches of {size}")).unwrap_or_default()
    ));
    line(format_args!(
        "{} operations in {:.2} s: {:.0} ops/s; {} errors ({} not started, {} may be applied)",
        summary.ops,
        summary.seconds,
        summary.throughput_ops,
        summary.errors,
        summary.not_started,
        summary.may_be_applied
    ));
    if measured.unsent > 0 {
        line(format_args!("{} unsent requests count only in the percentiles", measured.unsent));
    }
    if summary.late > 0 || summary.goodput_ops < summary.throughput_ops {
        line(format_args!(
            "{} responses missed their deadline; goodput: {:.0} ops/s",
            summary.late, summary.goodput_ops
        ));
    }
    line(format_args!(
        "{:8} {:>12} {:>9} {:>9} {:>9} {:>9} {:>9} {:>9} {:>9}",
        "us", "count", "mean", "p50", "p90", "p99", "p99.9", "p99.99", "max"
    ));
    let rows = [
        ("all", &summary.latency_us),
        ("reads", &summary.reads_us),
        ("writes", &summary.writes_us),
        ("scans", &summary.scans_us),
    ];
    for (name, row) in rows {
        if row.max > 0.0 {
            line(format_args!("{}", latency_row(name, row)));
        }
    }
    if summary.reads_us.count > 0 {
        line(format_args!("reads that found a value: {:.2} %", summary.hits * 100.0));
    }
    if summary.ops > 0 {
        line(format_args!("delays in the generator, included above:"));
        for (name, row) in generator.rows().into_iter().filter(|(_, row)| row.count > 0) {
            line(format_args!("{}", latency_row(name, row)));
        }
        line(format_args!("{}", generator.cpu_text()));
    }
    if let Some(server) = &summary.server {
        let figures = [
            ("CPU", server.cpu_us_per_op, "us per operation"),
            ("disk reads", server.disk_reads_per_get, "per GET"),
            (
                "disk writes",
                server.disk_write_bytes_per_user_byte,
                "bytes per byte of key and value",
            ),
        ];
        for (name, figure, unit) in figures {
            if let Some(figure) = figure {
                line(format_args!("server {name}: {figure:.3} {unit}"));
            }
        }
    }
    for note in measured.outcome().into_iter().chain(measured.notes()) {
        line(format_args!("{note}"));
    }
    text
}

fn latency_row(name: &str, row: &Latency) -> String {
    let cells = [row.mean, row.p50, row.p90, row.p99, row.p999, row.p9999, row.max];
    let cells = cells.map(|micros| format!("{:>9}", crate::counts::latency_cell(micros)));
    format!("{name:8} {:>12} {}", row.count, cells.join(" "))
}
