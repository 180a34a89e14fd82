//! `annulus ns create|list|set|truncate|drop`.
//!
//! Invariant: each command sends one change, which the node validates.

use std::collections::BTreeMap;

use annulus_net::client::Error;
use annulus_node::commands::{AdminRequest, Conversion, Named, NamespaceChange};
use annulus_node::metadata::namespaces::{Quota, QuotaSettings, Settings};
use annulus_node::units::{Size, Span};
use serde::Deserialize;
use serde_json::Value;

use crate::cli::arguments::{
    NsArguments, NsChangeArguments, NsCommand, NsCreateArguments, NsRemoveArguments,
    NsTruncateArguments, Server,
};
use crate::cli::output::{
    Output, Table, confirm, finish, is_interactive, print_error, print_notice,
};
use crate::cli::{Exit, Failure, Outcome, remote};

pub(super) fn run(arguments: NsArguments) -> Outcome {
    match arguments.command {
        NsCommand::Create(NsCreateArguments { separate, change }) => {
            let command = AdminRequest::NsChange(NamespaceChange {
                creates: true,
                items: change.items.then_some(true),
                separate: separate.then_some(true),
                ..to_change(&change)?
            });
            let reply: Value = remote::command(&change.server, &command)?;
            print_notice(&format!("created {}", change.name));
            if change.mode.is_none() && reply["mode"] == "lww" {
                print_error(&format!(
                    "`{}` has the mode `lww`, because a setting allows requests without a majority, or the node runs \
                     an earlier release; a cluster refuses conditions in it",
                    change.name
                ));
            }
            print_reply(reply, change.server.json).map_err(Failure::after_change)
        }
        NsCommand::Set(change) => {
            if change.items {
                return Err(Failure::usage(
                    "--items cannot be changed later; create another namespace with `annulus ns create NAME --items`",
                ));
            }
            let command = AdminRequest::NsChange(to_change(&change)?);
            change_by(&change.server, &command, &format!("changed {}", change.name))
        }
        NsCommand::Drop(named) => {
            let question = format!("Drop `{}` and delete all its keys?", named.name);
            confirm_removal(&named, [named.name.as_str()], &question)?;
            let done = format!("dropped {} and all its keys", named.name);
            let command = AdminRequest::NsDrop(Named { name: named.name });
            change_by(&named.server, &command, &done)
        }
        NsCommand::Truncate(NsTruncateArguments { removal: named, mode }) => {
            let question = format!("Delete all keys of `{}`?", named.name);
            confirm_removal(&named, named.name.split(','), &question)?;
            let (name, mut done) =
                (named.name.clone(), format!("deleted all keys of {}", named.name));
            let command = match mode {
                None => AdminRequest::NsTruncate(Named { name }),
                Some(mode) => {
                    done += &format!(", and set the mode to {}", mode.name());
                    AdminRequest::NsConvert(Conversion { name, mode })
                }
            };
            change_by(&named.server, &command, &done)
        }
        NsCommand::List(only) => {
            let reply: Value = remote::command(&only.server, &AdminRequest::NsList)?;
            if only.server.json { print_reply(reply, true) } else { list(reply, only.wide) }
        }
    }
}

/// On a terminal, checks that the namespaces exist and then prompts for confirmation.
fn confirm_removal<'a>(
    arguments: &NsRemoveArguments,
    names: impl IntoIterator<Item = &'a str>,
    question: &str,
) -> Result<(), Failure> {
    if arguments.yes || !is_interactive() {
        return Ok(());
    }
    let client = remote::connect(&arguments.server, remote::TIMEOUT_LONG)?;
    for name in names {
        client.namespace(name).map_err(|error| match error {
            // A node lists only the namespaces on which the user has a permission.
            Error::NoNamespace { .. } => Failure::negative(format!(
                "there is no namespace `{name}`, or you have no permission on it"
            )),
            error => remote::failure(error),
        })?;
    }
    match confirm(question) {
        true => Ok(()),
        false => Err(Failure::new(Exit::NotStarted, "cancelled; nothing was deleted")),
    }
}

fn change_by(server: &Server, command: &AdminRequest, done: &str) -> Outcome {
    let reply = remote::command(server, command)?;
    print_notice(done);
    print_reply(reply, server.json).map_err(Failure::after_change)
}

/// The arguments of `ns.set`, which `ns.create` accepts too.
fn to_change(arguments: &NsChangeArguments) -> Result<NamespaceChange, Failure> {
    let mut quota = QuotaSettings::default();
    quota.requests_per_second = arguments.max_requests_per_second;
    quota.bytes_per_second = arguments.max_bytes_per_second.map(|size| size.0);
    quota.stored_bytes = arguments.max_stored_bytes.map(|size| size.0);
    let dc = if arguments.dc.is_empty() { None } else { Some(copies(&arguments.dc)?) };
    let settings = Settings {
        n: arguments.n,
        w: arguments.w,
        r: arguments.r,
        mode: arguments.mode,
        availability: arguments.availability,
        compression: arguments.compression,
        ttl_ms: arguments.ttl.map(Span::as_millis),
        dc,
    };
    // Less than a millisecond must not turn the feed off.
    let changes_ms =
        arguments.changes.map(|span| span.as_millis().max(u64::from(!span.0.is_zero())));
    let (name, quota) =
        (arguments.name.clone(), Some(quota).filter(|it| *it != QuotaSettings::default()));
    Ok(NamespaceChange { name, settings, quota, changes_ms, ..NamespaceChange::default() })
}

/// Parses `NAME=N` parts.
fn copies(parts: &[String]) -> Result<BTreeMap<String, u8>, Failure> {
    let mut copies = BTreeMap::new();
    for part in parts {
        let refuse = || {
            Failure::usage(format!("invalid --dc value `{part}`: expected NAME=N, such as east=3"))
        };
        let (name, count) = part.split_once('=').ok_or_else(refuse)?;
        let count = count.parse().map_err(|_| refuse())?;
        if copies.insert(name.to_owned(), count).is_some() {
            return Err(Failure::usage(format!("--dc lists `{name}` twice")));
        }
    }
    Ok(copies)
}

fn print_reply(reply: Value, json: bool) -> Outcome {
    if json {
        let mut output = Output::stdout();
        let printed = output.json(&reply);
        finish(output, printed)?;
    }
    Ok(Exit::Success)
}

#[derive(Deserialize)]
struct Row {
    id: u32,
    name: String,
    n: u8,
    w: String,
    r: String,
    mode: String,
    availability: String,
    compression: String,
    ttl_ms: u64,
    dc: BTreeMap<String, u8>,
    #[serde(default)]
    items: bool,
}

fn list(reply: Value, wide: bool) -> Outcome {
    #[derive(Deserialize)]
    struct Reply {
        namespaces: Vec<Row>,
        #[serde(default)]
        quotas: BTreeMap<String, Quota>,
        #[serde(default)]
        changes_ms: BTreeMap<String, u64>,
    }
    let Reply { namespaces, quotas, changes_ms } = remote::parse(&reply.to_string())?;
    let shows_items = namespaces.iter().any(|row| row.items);
    let with_quota = |row: Row| {
        let quota = quotas.get(&row.name).copied().unwrap_or_default();
        let items = shows_items.then(|| if row.items { "yes" } else { "-" }.to_owned());
        let retention =
            changes_ms.get(&row.name).map(|ms| Span(std::time::Duration::from_millis(*ms)));
        let mut cells = cells(row);
        cells.extend(items);
        if !changes_ms.is_empty() {
            cells.push(retention.map_or_else(|| "-".to_owned(), |span| span.to_string()));
        }
        if !quotas.is_empty() {
            cells.extend(quota_cells(quota));
        }
        cells
    };
    let rows: Vec<Vec<String>> = namespaces.into_iter().map(with_quota).collect();
    let mut output = Output::stdout();
    let mut header = vec![
        "ID",
        "NAME",
        "N",
        "W",
        "R",
        "MODE",
        "AVAILABILITY",
        "COMPRESSION",
        "TTL",
        "DC REPLICAS",
    ];
    header.extend(shows_items.then_some("ITEMS"));
    if !changes_ms.is_empty() {
        header.push("CHANGES");
    }
    if !quotas.is_empty() {
        header.extend(["MAX REQUESTS/S", "MAX BYTES/S", "MAX STORED"]);
    }
    let least = &["DC REPLICAS", "COMPRESSION", "AVAILABILITY", "ID"];
    let printed = output.table_to_fit(&Table { header: &header, rows, least, wide });
    finish(output, printed)?;
    Ok(Exit::Success)
}

fn quota_cells(quota: Quota) -> [String; 3] {
    let cell = |limit: u64, text: String| if limit == 0 { "-".to_owned() } else { text };
    let size = |limit| cell(limit, Size(limit).to_string());
    let requests = cell(quota.requests_per_second, quota.requests_per_second.to_string());
    [requests, size(quota.bytes_per_second), size(quota.stored_bytes)]
}

fn cells(row: Row) -> Vec<String> {
    let ttl = match row.ttl_ms {
        0 => "-".to_owned(),
        ms => Span(std::time::Duration::from_millis(ms)).to_string(),
    };
    let dc: Vec<String> = row.dc.iter().map(|(name, copies)| format!("{name}={copies}")).collect();
    let copies = if dc.is_empty() { "-".to_owned() } else { dc.join(",") };
    vec![
        row.id.to_string(),
        row.name,
        row.n.to_string(),
        row.w,
        row.r,
        row.mode,
        row.availability,
        row.compression,
        ttl,
        copies,
    ]
}

#[cfg(test)]
mod tests {
    use annulus_node::metadata::compression::Compression;
    use annulus_node::metadata::namespaces::Schema;

    use super::*;

    #[test]
    fn replica_counts_allow_each_data_centre_once() {
        let parts = ["east=3".to_owned(), "west=2".to_owned()];
        assert_eq!(copies(&parts).unwrap()["west"], 2);
        for bad in [vec!["east"], vec!["east=x"], vec!["east=1", "east=2"]] {
            let parts: Vec<String> = bad.into_iter().map(str::to_owned).collect();
            assert!(copies(&parts).is_err());
        }
    }

    #[test]
    fn namespace_list_from_the_server_is_printable() {
        let schema = Schema::new(Compression::Lz4);
        let reply = serde_json::json!(schema.iter().next());
        let row: Row = serde_json::from_value(reply).unwrap();
        let cells = cells(row);
        assert_eq!(cells[..6], ["0", "default", "3", "quorum", "quorum", "lww"]);
    }
}
