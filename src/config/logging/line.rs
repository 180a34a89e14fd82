//! One line of the log, as text for people or as a JSON object for programs.
//!
//! Invariant: a line is one line, whatever a peer, a file's name or an error's text holds: control
//! characters are escaped.

use std::fmt::{self, Write as _};
use std::hash::{DefaultHasher, Hash, Hasher};

use serde::{Deserialize, Serialize};
use tracing::field::{Field, Visit};
use tracing::{Level, Metadata};

use crate::logging::repeats::Key;

use crate::logging::levels::shown_target;

/// How lines of the log are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, clap::ValueEnum, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Plain text.
    #[default]
    Text,
    /// One JSON object a line.
    Json,
}

/// Fields that say whom or what a warning is about; the others say how it is just now.
const IDENTITIES: [&str; 10] =
    ["node", "shard", "member", "address", "name", "dir", "path", "file", "program", "partition"];
/// Fields of every JSON object; an event's own field of that name gets a line behind it.
const RESERVED: [&str; 4] = ["timestamp", "level", "target", "message"];

/// The value of a field.
#[derive(Clone, Debug, PartialEq)]
enum Value {
    /// A number or truth value, as JSON writes it.
    Plain(String),
    /// Text that an event gave as such: in quotes.
    Quoted(String),
    /// What something shows of itself.
    Shown(String),
}

/// An event, taken apart.
#[derive(Clone, Debug)]
pub(super) struct Line {
    level: Level,
    target: &'static str,
    /// Of the place in the source.
    place: &'static str,
    message: String,
    fields: Vec<(&'static str, Value)>,
}

impl Line {
    pub(super) fn of(metadata: &Metadata<'static>) -> Line {
        let (level, target, place) = (*metadata.level(), metadata.target(), metadata.name());
        Line { level, target, place, message: String::new(), fields: Vec::new() }
    }

    /// A line that no event made.
    pub(super) fn new(level: Level, target: &'static str, message: impl Into<String>) -> Line {
        Line { level, target, place: target, message: message.into(), fields: Vec::new() }
    }

    pub(super) fn with(mut self, name: &'static str, text: impl Into<String>) -> Line {
        self.fields.push((name, Value::Shown(text.into())));
        self
    }

    pub(super) fn count(&mut self, name: &'static str, count: u64) {
        self.fields.push((name, Value::Plain(count.to_string())));
    }

    /// Whether the same warning is shown once a minute only.
    pub(super) fn is_warning(&self) -> bool {
        self.level <= Level::WARN
    }

    /// Which warnings are the same: those of one place about the same thing. Numbers in a text differ
    /// from one time to the next, and long ones also in names: ports, offsets, numbers of files.
    pub(super) fn key(&self) -> Key {
        let (mut place, mut about) = (DefaultHasher::new(), DefaultHasher::new());
        (self.place, self.target).hash(&mut place);
        without_numbers(&self.message, 1).hash(&mut about);
        for (name, value) in &self.fields {
            let is_identity = IDENTITIES.contains(name);
            match value {
                Value::Plain(text) if is_identity => (name, text).hash(&mut about),
                Value::Plain(_) => {}
                Value::Quoted(text) | Value::Shown(text) => {
                    let digits_min = if is_identity { 4 } else { 1 };
                    (name, without_numbers(text, digits_min)).hash(&mut about);
                }
            }
        }
        Key { place: place.finish(), about: about.finish() }
    }

    /// The line with its line feed. `time` is as RFC 3339 writes it.
    pub(super) fn render(&self, format: LogFormat, colour: bool, time: &str) -> String {
        match format {
            LogFormat::Text => self.to_text(colour, time),
            LogFormat::Json => self.to_json(time),
        }
    }

    fn to_text(&self, colour: bool, time: &str) -> String {
        let (dim, italic, plain) =
            if colour { ("\x1b[2m", "\x1b[3m", "\x1b[0m") } else { ("", "", "") };
        let level = match (colour, self.level) {
            (false, _) => "",
            (_, Level::ERROR) => "\x1b[31m",
            (_, Level::WARN) => "\x1b[33m",
            (_, Level::INFO) => "\x1b[32m",
            (_, Level::DEBUG) => "\x1b[34m",
            _ => "\x1b[35m",
        };
        let mut text = format!(
            "{dim}{time}{plain} {level}{:>5}{plain} {dim}{}:{plain}",
            self.level.as_str(),
            shown_target(self.target)
        );
        if !self.message.is_empty() {
            text.push(' ');
            push_escaped(&mut text, &self.message);
        }
        for (name, value) in &self.fields {
            write!(text, " {italic}{name}{plain}{dim}={plain}").expect("a string takes all");
            match value {
                Value::Plain(value) => text.push_str(value),
                Value::Quoted(value) => write!(text, "{value:?}").expect("a string takes all"),
                Value::Shown(value) => push_escaped(&mut text, value),
            }
        }
        text.push('\n');
        text
    }

    fn to_json(&self, time: &str) -> String {
        let mut text = format!(
            "{{\"timestamp\":{},\"level\":\"{}\",\"target\":{},\"message\":{}",
            quote(time),
            self.level,
            quote(&shown_target(self.target)),
            quote(&self.message)
        );
        for (name, value) in &self.fields {
            let own = if RESERVED.contains(name) { "_" } else { "" };
            let value = match value {
                Value::Plain(value) => value.clone(),
                Value::Quoted(value) | Value::Shown(value) => quote(value),
            };
            write!(text, ",{}:{value}", quote(&format!("{name}{own}")))
                .expect("a string takes all");
        }
        text.push_str("}\n");
        text
    }

    fn push(&mut self, field: &Field, value: Value) {
        match (field.name(), value) {
            ("message", Value::Plain(text) | Value::Quoted(text) | Value::Shown(text)) => {
                self.message = text;
            }
            (name, value) => self.fields.push((name, value)),
        }
    }
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.push(field, Value::Shown(format!("{value:?}")));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.push(field, Value::Quoted(value.to_owned()));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push(field, Value::Plain(value.to_string()));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push(field, Value::Plain(value.to_string()));
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        // What is no number is null in JSON.
        self.push(field, Value::Plain(serde_json::Value::from(value).to_string()));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push(field, Value::Plain(value.to_string()));
    }
}

/// The text with each run of at least so many digits as one mark.
fn without_numbers(text: &str, digits_min: usize) -> String {
    let mut short = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        short.push_str(&rest[..start]);
        rest = &rest[start..];
        let end = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
        short.push_str(if end >= digits_min { "#" } else { &rest[..end] });
        rest = &rest[end..];
    }
    short.push_str(rest);
    short
}

/// A JSON string without control characters. JSON allows DEL and C1 controls, but terminals interpret them.
/// Some readers also end a line at Unicode's line and paragraph separators.
fn quote(text: &str) -> String {
    let is_escaped = |c: char| c.is_control() || matches!(c, '\u{2028}' | '\u{2029}');
    let json = serde_json::Value::from(text).to_string();
    if !json.contains(is_escaped) {
        return json;
    }
    let mut escaped = String::with_capacity(json.len());
    for c in json.chars() {
        if is_escaped(c) {
            write!(escaped, "\\u{:04x}", u32::from(c)).expect("writing to a string cannot fail");
        } else {
            escaped.push(c);
        }
    }
    escaped
}

fn push_escaped(line: &mut String, text: &str) {
    for c in text.chars() {
        if c.is_control() {
            line.extend(c.escape_default());
        } else {
            line.push(c);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: &str = "2026-12-21T00:00:00.000000Z";

    fn line() -> Line {
        let mut line = Line::new(Level::WARN, "annulus::serve", "no \"link\"");
        line.fields.push(("reason", Value::Quoted("refused".into())));
        line = line.with("path", "/a\n{\"level\":\"ERROR\"}\x1b[2J").with("level", "7");
        line.count("left_out", 3);
        line
    }

    #[test]
    fn text_record_stays_on_one_line() {
        let text = line().render(LogFormat::Text, false, TIME);
        let wanted = "2026-12-21T00:00:00.000000Z  WARN annulus::serve: no \"link\" reason=\"refused\" \
                      path=/a\\n{\"level\":\"ERROR\"}\\u{1b}[2J level=7 left_out=3\n";
        assert_eq!(text, wanted);
    }

    #[test]
    fn json_log_has_one_object_per_line_for_any_content() {
        let text = line().render(LogFormat::Json, true, TIME);
        assert_eq!(text.matches('\n').count(), 1);
        let object: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(object["level"], "WARN");
        assert_eq!(object["message"], "no \"link\"");
        assert_eq!(object["level_"], "7");
        assert_eq!(object["path"], "/a\n{\"level\":\"ERROR\"}\x1b[2J");
        assert_eq!(object["left_out"], 3);
    }

    #[test]
    fn json_log_escapes_del_and_c1_controls() {
        let name = "\u{2028}\u{9b}2J\x7f\u{e9}";
        let text = line().with("user", name).render(LogFormat::Json, false, TIME);
        assert!(text.contains("\"\\u2028\\u009b2J\\u007f\u{e9}\""), "{text}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&text).unwrap()["user"], name);
    }

    #[test]
    fn warning_identity_ignores_numbers_except_the_node_id() {
        let warn = |node: &str, address: &str, error: &str| {
            let mut line = Line::new(Level::WARN, "annulus", "no link");
            line.fields.push(("node", Value::Plain(node.into())));
            line.with("address", address).with("error", error).key()
        };
        let first = warn("1", "10.0.0.1:51234", "timed out after 12 ms");
        assert_eq!(first, warn("1", "10.0.0.1:49999", "timed out after 130 ms"));
        for other in [
            warn("2", "10.0.0.1:51234", "timed out after 12 ms"),
            warn("1", "10.0.0.2:51234", "timed out after 12 ms"),
            warn("1", "10.0.0.1:51234", "refused"),
        ] {
            assert!(first != other && first.place == other.place);
        }
    }
}
