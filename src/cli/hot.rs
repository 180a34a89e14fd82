//! `annulus hot`: the keys and partitions that get the most load, and the largest groups of items, over all nodes.

use std::io::Write as _;
use std::time::Duration;

use annulus_node::commands::{AdminRequest, GroupRow, HotReply, HotReport};
use annulus_node::units::Size;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::cli::arguments::HotArguments;
use crate::cli::nodes::Nodes;
use crate::cli::output::{Output, Table, finish};
use crate::cli::remote::command_by;
use crate::cli::{Exit, Failure, Outcome};

/// Time over which nodes count.
const WINDOW: Duration = Duration::from_secs(10);
/// Keys with a smaller part of the load are not shown.
const SHARE_SHOWN_MIN: f64 = 0.005;
/// Letters of a key that are shown.
const KEY_LETTERS: usize = 60;

/// A key as text, if it is some.
fn shown(key_base64: &str) -> String {
    let key = STANDARD.decode(key_base64).unwrap_or_default();
    let text = String::from_utf8_lossy(&key).escape_debug().to_string();
    match text.char_indices().nth(KEY_LETTERS) {
        Some((end, _)) => format!("{}..", &text[..end]),
        None => text,
    }
}

pub(super) fn run(arguments: HotArguments) -> Outcome {
    let mut nodes = Nodes::new(&arguments.server)?;
    loop {
        let status = nodes.status_for(&AdminRequest::Hot)?;
        let answers = nodes.each(&status, |client| Ok(command_by(client, &AdminRequest::Hot)));
        let replies: Vec<HotReport> =
            answers.into_iter().map(|(_, answer)| answer).collect::<Result<_, Failure>>()?;
        let groups = replies.iter().flat_map(|reply| reply.groups.clone()).collect();
        let mut report = HotReport::new(replies.into_iter().map(|reply| reply.load), groups);
        report.groups.truncate(arguments.limit as usize);
        let hot = &mut report.load;
        let least = hot.requests * SHARE_SHOWN_MIN;
        hot.keys.retain(|it| it.reads + it.writes >= least);
        hot.keys.truncate(arguments.limit as usize);
        hot.partitions.truncate(arguments.limit as usize);
        let mut output = Output::stdout();
        let printed = match arguments.server.json {
            true => output.json(&report),
            false => print(&mut output, &report.load)
                .and_then(|()| print_groups(&mut output, &report.groups)),
        };
        finish(output, printed)?;
        if !arguments.watch {
            return Ok(Exit::Success);
        }
        pause();
    }
}

#[expect(clippy::disallowed_methods, reason = "a tool that watches a cluster, not a shard")]
fn pause() {
    std::thread::sleep(WINDOW);
}

fn print_groups(output: &mut Output, groups: &[GroupRow]) -> std::io::Result<()> {
    if groups.is_empty() {
        return Ok(());
    }
    let row = |it: &GroupRow| {
        vec![shown(&it.key_base64), it.ns.clone(), it.items.to_string(), Size(it.bytes).rounded()]
    };
    writeln!(output)?;
    output.table(
        &["LARGEST GROUP", "NAMESPACE", "ITEMS", "SIZE"],
        &groups.iter().map(row).collect::<Vec<_>>(),
    )
}

fn print(output: &mut Output, hot: &HotReply) -> std::io::Result<()> {
    let part = |rate: f64| format!("{:.1}%", 100.0 * rate / hot.requests.max(f64::MIN_POSITIVE));
    let rows = hot.keys.iter().map(|it| {
        let all = part(it.reads + it.writes);
        vec![
            shown(&it.key_base64),
            it.ns.clone(),
            format!("{:.0}", it.reads),
            format!("{:.0}", it.writes),
            all,
        ]
    });
    if hot.keys.is_empty() {
        return writeln!(output, "no hot keys ({:.0} requests/s in total)", hot.requests);
    }
    let header = &["KEY", "NAMESPACE", "READS/S", "WRITES/S", "SHARE"];
    output.table_to_fit(&Table {
        header,
        rows: rows.collect(),
        least: &["NAMESPACE"],
        wide: false,
    })?;
    writeln!(output)?;
    let rows: Vec<Vec<String>> = hot
        .partitions
        .iter()
        .map(|it| vec![it.partition.to_string(), format!("{:.0}", it.requests), part(it.requests)])
        .collect();
    output.table(&["PARTITION", "REQUESTS/S", "SHARE"], &rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_keys_are_printed_on_one_line() {
        assert_eq!(shown(&STANDARD.encode("user:7")), "user:7");
        assert_eq!(shown(&STANDARD.encode("a\n\x1b[31mb")), "a\\n\\u{1b}[31mb");
        assert!(shown(&STANDARD.encode([b'x'; 500])).len() < 70);
    }
}
