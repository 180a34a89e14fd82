//! `annulus slow`: the slowest recent requests and stalls of all nodes, and what dominates the tail.

use std::io::{self, Write as _};

use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use annulus_node::commands::{AdminRequest, SlowQuery, SlowReply, SlowRequest, Stall, TailVerdict};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::cli::arguments::SlowArguments;
use crate::cli::data::format_time;
use crate::cli::output::{Output, Table, finish, format_micros};
use crate::cli::remote::command;
use crate::cli::{Exit, Outcome};

/// A stage is shown if it has at least this part of a request's time.
const STAGE_PART_MIN: u64 = 20;

pub(super) fn run(arguments: SlowArguments) -> Outcome {
    let (limit, reset) = (Some(arguments.limit as usize), arguments.reset);
    let query = SlowQuery { limit, reset, ..SlowQuery::default() };
    let reply: SlowReply = command(&arguments.server, &AdminRequest::Slow(query))?;
    let mut output = Output::stdout();
    let printed = match arguments.server.json {
        true => output.json(&reply),
        false => print(&mut output, &reply, &arguments),
    };
    finish(output, printed)?;
    Ok(Exit::Success)
}

fn print(output: &mut Output, reply: &SlowReply, arguments: &SlowArguments) -> io::Result<()> {
    match &reply.verdict {
        _ if !arguments.why => print_tables(output, reply, arguments.wide)?,
        None => writeln!(output, "no recent requests")?,
        Some(verdict) => print_verdict(output, verdict, "requests")?,
    }
    if let Some(verdict) = reply.read_verdict.as_ref().filter(|_| arguments.why) {
        writeln!(output)?;
        print_verdict(output, verdict, "reads")?;
    }
    if let Some(limit) = reply.in_flight_limit {
        writeln!(
            output,
            "\nOverload control has limited the requests in flight on a connection to as few as {limit}. Further \
             requests have waited in their clients, so clients may have seen much higher latency."
        )?;
    }
    let mut silent = reply.not_reporting.iter();
    silent.try_for_each(|it| writeln!(output, "node {} is not reporting: {}", it.node, it.reason))
}

fn print_verdict(output: &mut Output, verdict: &TailVerdict, counted: &str) -> io::Result<()> {
    let (requests, p99) = (verdict.requests, format_micros(verdict.p99_us as f64));
    writeln!(output, "{}\n{}", verdict.summary, verdict.advice)?;
    writeln!(output, "(recent {counted}: {requests}, p99 < {p99})")
}

fn print_tables(output: &mut Output, reply: &SlowReply, wide: bool) -> io::Result<()> {
    if reply.requests.is_empty() {
        writeln!(output, "no recent request took 1 ms or more")?;
    } else {
        output.table_to_fit(&Table {
            header: &[
                "LATENCY",
                "ENDED",
                "NODE",
                "SHARD",
                "REQUEST",
                "NAMESPACE",
                "KEY",
                "STAGES",
                "DURING",
            ],
            rows: reply.requests.iter().map(request_row).collect(),
            least: &["SHARD", "NAMESPACE", "ENDED", "DURING", "KEY"],
            wide,
        })?;
    }
    if reply.stalls.is_empty() {
        return Ok(());
    }
    writeln!(output)?;
    let rows: Vec<_> = reply.stalls.iter().map(stall_row).collect();
    output.table(&["STALL", "ENDED", "NODE", "SHARD", "CAUSE", "TASK"], &rows)
}

fn time(unix_us: u64) -> String {
    format_time(unix_us.saturating_sub(EPOCH_UNIX_MICROS))
}

fn request_row(request: &SlowRequest) -> Vec<String> {
    let stages = request.stages().into_iter();
    let stages = stages.filter(|(_, us)| *us >= request.duration_us / STAGE_PART_MIN);
    let stages = stages.map(|(stage, us)| format!("{stage} {}", format_micros(us as f64)));
    let stall = request.stall.iter().map(|cause| format!("stall ({cause})"));
    let during: Vec<String> = stall.chain(request.tasks.iter().cloned()).collect();
    let notes = [
        Some(request.operation.clone()),
        (request.count > 1).then(|| format!("(+{} more)", request.count - 1)),
        request.forwarded.then(|| "(forwarded)".to_owned()),
        request.error.clone(),
    ];
    vec![
        format_micros(request.duration_us as f64),
        time(request.ended_unix_us),
        request.node.to_string(),
        request.shard.to_string(),
        notes.into_iter().flatten().collect::<Vec<_>>().join(" "),
        request.ns.clone().unwrap_or_else(|| "-".to_owned()),
        key_text(request.key_base64.as_deref(), request.key_size),
        stages.collect::<Vec<_>>().join(", "),
        if during.is_empty() { "-".to_owned() } else { during.join(", ") },
    ]
}

fn key_text(prefix_base64: Option<&str>, size: Option<usize>) -> String {
    let Some(key) = prefix_base64.and_then(|it| STANDARD.decode(it).ok()) else {
        return "-".to_owned();
    };
    let more = if size > Some(key.len()) { ".." } else { "" };
    let escaped = key
        .utf8_chunks()
        .map(|it| format!("{}{}", it.valid().escape_debug(), it.invalid().escape_ascii()));
    escaped.collect::<String>() + more
}

fn stall_row(stall: &Stall) -> Vec<String> {
    vec![
        format_micros(stall.duration_us as f64),
        time(stall.ended_unix_us),
        stall.node.to_string(),
        stall.shard.to_string(),
        stall.cause.clone(),
        stall.task.clone(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_escaped_and_marked_if_cut() {
        let key = STANDARD.encode("a\n\x1b[31mb");
        assert_eq!(key_text(Some(&key), Some(8)), "a\\n\\u{1b}[31mb");
        assert_eq!(key_text(Some(&key), Some(9)), "a\\n\\u{1b}[31mb..");
        assert_eq!(key_text(Some(&STANDARD.encode(b"a\xff\xfe")), Some(3)), "a\\xff\\xfe");
        assert_eq!(key_text(None, None), "-");
    }
}
