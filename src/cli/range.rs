//! `annulus range`, and `annulus del` for several items: the items of one group.
//!
//! Invariant: the exit code is 0 only if the whole range was printed or deleted. A failure ends the command with an
//! error after the output so far.

use std::io::{self, Write as _};

use annulus_engine::model::items::{GROUP_AND_ITEM_SIZE_MAX, is_valid_group};
use annulus_net::client::{BlockingNamespace, Error, Item, WriteOptions};
use annulus_net::wire::range::NO_ITEMS;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::cli::arguments::{DelArguments, RangeArguments};
use crate::cli::data::{key, value_json};
use crate::cli::lines::escape_tsv;
use crate::cli::output::{Output, confirm, finish, is_interactive, many, print_notice};
use crate::cli::remote::{TIMEOUT_LONG, connect_to_namespace, failure, waits_for_quota};
use crate::cli::{Exit, Failure, Outcome};

pub(super) fn run(arguments: RangeArguments) -> Outcome {
    let group = check_group(key(&arguments.group)?)?;
    let mut options = arguments.bounds.range_options().with_level(arguments.r.unwrap_or_default());
    if arguments.reverse {
        options = options.reverse();
    }
    if let Some(limit) = arguments.limit {
        options = options.with_limit(limit);
    }
    let namespace = connect_to_namespace(&arguments.server, &arguments.namespace, TIMEOUT_LONG)?;
    require_items(&namespace)?;
    let (mut items, mut output) = (namespace.range(group, options), Output::stdout());
    let (mut is_empty, mut failed) = (true, None);
    let printed = (|| {
        while let Some(item) = items.next() {
            match item {
                Ok(item) => {
                    is_empty = false;
                    print(&mut output, &item, arguments.server.json)?;
                }
                Err(error) if waits_for_quota(&error) => items.resume(),
                Err(error) => failed = Some(failure(error)),
            }
        }
        Ok(())
    })();
    finish(output, printed)?;
    match failed {
        Some(failed) => Err(failed),
        None if is_empty => {
            print_notice("no items");
            Ok(Exit::Negative)
        }
        None => Ok(Exit::Success),
    }
}

/// Deletes the items of `group` within the bounds of the arguments.
pub(super) fn delete(
    namespace: &BlockingNamespace,
    group: &[u8],
    arguments: &DelArguments,
    options: &WriteOptions,
) -> Outcome {
    require_items(namespace)?;
    check_group(group)?;
    if arguments.if_version.is_some() || options.context.is_some() {
        return Err(Failure::usage(
            "--if-version and --context apply to one item; name it with --item",
        ));
    }
    // An unset shell variable must not select everything.
    if arguments.bounds.given().any(|bound| bound.is_empty()) {
        return Err(Failure::usage(
            "--from, --to or --prefix is empty; give a value, or leave the option out",
        ));
    }
    let needs_confirmation =
        arguments.bounds.given().next().is_none() && !arguments.yes && is_interactive();
    if needs_confirmation
        && !confirm(&format!("Delete all items of `{}`?", arguments.key.display()))
    {
        return Err(Failure::new(Exit::NotStarted, "cancelled; nothing was deleted"));
    }
    let timeout = arguments.server.timeout.map_or(TIMEOUT_LONG, |span| span.0);
    let range = arguments.bounds.range_options().with_timeout(timeout);
    let range = range.with_level(arguments.r.unwrap_or_default()).allow_whole_group(true);
    let options = WriteOptions { timeout: Some(timeout), ..options.clone() };
    let mut deleted = 0;
    let error = loop {
        match namespace.delete_range(group, range.clone(), &options) {
            Ok(count) => {
                deleted += count;
                break None;
            }
            Err(stopped) => {
                deleted += stopped.deleted;
                if !waits_for_quota(&stopped.error) {
                    break Some(stopped.error);
                }
            }
        }
    };
    let summary =
        format!("deleted {}", many(usize::try_from(deleted).unwrap_or(usize::MAX), "item"));
    let mut output = Output::stdout();
    let printed = match arguments.server.json {
        true => output.json(&json!({ "deleted": deleted, "complete": error.is_none() })),
        false => Ok(()),
    };
    let printed = finish(output, printed);
    if let Some(error) = error {
        let advice = match error {
            Error::Refused { .. } => "",
            _ => "; run the command again to delete them",
        };
        let Failure { exit, cause, message } = failure(error);
        let message = format!("{summary}, and others may be left: {message}{advice}");
        return Err(Failure { exit, cause, message });
    }
    printed.map_err(Failure::after_change)?;
    print_notice(&summary);
    Ok(Exit::Success)
}

/// Refuses an ordinary namespace.
pub(super) fn require_items(namespace: &BlockingNamespace) -> Result<(), Failure> {
    match namespace.has_items() {
        true => Ok(()),
        false => Err(Failure::usage(format!("{}, and select it with --ns", NO_ITEMS.reason))),
    }
}

fn check_group(group: &[u8]) -> Result<&[u8], Failure> {
    let (size, size_max) = (group.len(), GROUP_AND_ITEM_SIZE_MAX - 1);
    let invalid =
        || Failure::usage(format!("invalid group of {size} bytes: expected 1 to {size_max} bytes"));
    is_valid_group(group).then_some(group).ok_or_else(invalid)
}

/// As text, each concurrent value has a line of its own.
fn print(output: &mut Output, item: &Item, is_json: bool) -> io::Result<()> {
    if is_json {
        return output.json(&item_json(item));
    }
    for sibling in &item.values {
        output.write_all(&[escape_tsv(&item.item), escape_tsv(&sibling.value)].join(&b'\t'))?;
        output.write_all(b"\n")?;
    }
    Ok(())
}

/// The item with its newest value. Concurrent values are also listed in `values`.
fn item_json(item: &Item) -> Value {
    let newest = item.values.iter().max_by_key(|sibling| sibling.version);
    let mut document = newest.map_or_else(|| json!({}), value_json);
    document["item"] = json!(std::str::from_utf8(&item.item).ok());
    document["item_base64"] = json!(STANDARD.encode(&item.item));
    if item.values.len() > 1 {
        document["values"] = item.values.iter().map(value_json).collect();
    }
    if let Some(context) = &item.context {
        document["context"] = json!(context.to_string());
    }
    document
}
