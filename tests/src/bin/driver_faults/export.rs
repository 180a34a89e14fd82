//! Writes the operations on linearizable keys as JSON lines. `tests/porcupine/model.go` defines the fields.
//!
//! Invariant: the lines come from the results alone, so a mistake in `verify.rs` or in a checker cannot affect them.

use annulus_tests::history::{Answer, Call, Expect};
use serde_json::{Value, json};

use crate::command::Namespace;
use crate::reply::{Entry, Exchange};

pub(crate) fn json_lines(exchanges: &[Exchange]) -> String {
    exchanges
        .iter()
        .filter(|it| matches!(it.namespace, Namespace::Registers | Namespace::Lists))
        .flat_map(|it| it.reply.entries.iter().filter_map(move |entry| operation(it, entry)))
        .map(|operation| operation.to_string() + "\n")
        .collect()
}

/// `None` if the entry has neither changed nor observed its key.
fn operation(exchange: &Exchange, entry: &Entry) -> Option<Value> {
    let is_list = exchange.namespace == Namespace::Lists;
    let (verb, argument) = match entry.call {
        Call::Get => ("get", String::new()),
        Call::Put { value, .. } if is_list => ("append", format!("{value}.")),
        Call::Put { value, .. } => ("put", value.to_string()),
        Call::Delete { .. } => ("put", String::new()),
    };
    let condition = match entry.call.expect() {
        Expect::Always => String::new(),
        Expect::Absent => "absent".to_owned(),
        Expect::Version(version) => version.to_string(),
    };
    let (outcome, value, version) = match &entry.answer {
        Answer::Values(reading) => {
            let seen = reading.winner();
            ("ok", seen.map(|it| it.value.to_string()), seen.map(|it| it.version))
        }
        Answer::Written(receipt) => ("ok", None, Some(receipt.version)),
        // An append with this result has given up after conflicts.
        Answer::ConditionFalse if !is_list => ("condition-false", None, None),
        Answer::Perhaps if entry.call != Call::Get => ("unknown", None, None),
        Answer::ConditionFalse | Answer::Perhaps | Answer::NotStarted => return None,
    };
    let list = || exchange.reply.list.iter().map(|it| it.to_string() + ".").collect();
    Some(json!({
        "key": format!("{}/{}", exchange.namespace.name(), entry.key),
        "verb": verb,
        "argument": argument,
        "condition": condition,
        "outcome": outcome,
        "value": value.unwrap_or_else(list),
        "version": version.filter(|it| !it.is_none()).map(|it| it.to_string()),
        "sent": exchange.sent_ns,
        "replied": exchange.is_answered().then_some(exchange.replied_ns),
    }))
}
