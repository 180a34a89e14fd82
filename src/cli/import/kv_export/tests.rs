//! The exports of other databases: complete, partial, damaged, and read in the wrong format.

use std::io::{BufReader, Cursor, Read};

use proptest::prelude::*;

use super::*;
use crate::cli::arguments::Format;
use crate::cli::import::FormatOptions;
use crate::cli::import::tests::{options, read_keys, savings};

/// From etcdctl 3.4.
const ETCD: &str = r#"{"header":{"cluster_id":14841639068965178418,"revision":5,"raft_term":2},"kvs":[
{"key":"L2FwcC9lbXB0eQ==","create_revision":3,"mod_revision":3,"version":1},
{"key":"L2Jpbv8=","create_revision":4,"mod_revision":4,"version":1,"value":"AP8K"}],"count":2}"#;
const ETCD_KEYS: &str = r"/app/empty= /bin\xff=\x00\xff\n";
const CONSUL: &str = r#"[{"key":"app/","flags":0,"value":""},
{"key":"a\u003c\"}]","flags":0,"value":"AP8K"}]"#;
const CONSUL_KEYS: &str = r#"app/= a<\"}]=\x00\xff\n"#;
const EXPORTS: [(Format, &str, &str); 2] =
    [(Format::Etcd, ETCD, ETCD_KEYS), (Format::Consul, CONSUL, CONSUL_KEYS)];

/// Delivers one byte per read.
struct SlowPipe(Cursor<Vec<u8>>);

impl Read for SlowPipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Read::take(&mut self.0, 1).read(buffer)
    }
}

/// The keys with their values, and all messages. `Jsonl` stands for no `--format`.
fn import(format: Format, bytes: impl Into<Vec<u8>>) -> (String, String) {
    import_from(format, Box::new(Cursor::new(bytes.into())))
}

fn import_from(format: Format, input: Box<dyn Read>) -> (String, String) {
    let is_format_given = format != Format::Jsonl;
    let options = FormatOptions { format, is_format_given, ..options("-") };
    let mut records = match read_keys(input, true, &options) {
        Ok(records) => records,
        Err(error) => return (String::new(), format!("refused: {error}")),
    };
    records.set_size_max(300);
    let (mut keys, mut messages) = (Vec::new(), Vec::new());
    while let Some((number, line)) = records.next().unwrap() {
        match line.map(|line| [line.key, line.value.unwrap()].join(&b'=')) {
            Ok(pair) => keys.push(pair.escape_ascii().to_string()),
            Err(error) => messages.push(format!("error {number}: {error}")),
        }
    }
    let first = std::mem::take(&mut records.warnings);
    let warnings = first.into_iter().chain(std::iter::from_fn(|| records.next_warning()));
    messages.extend(warnings.map(|warning| format!("warning: {warning}")));
    (keys.join(" "), messages.join("\n"))
}

/// Expects these keys, and one message that begins with `message` unless that is empty.
#[track_caller]
fn check(format: Format, text: &str, keys: &str, message: &str) {
    let (found, messages) = import(format, text);
    assert_eq!(found, keys, "{text}: {messages}");
    assert!(messages.starts_with(message), "{text}: {messages}");
    assert_eq!(messages.lines().count(), message.lines().count(), "{text}: {messages}");
}

/// Indents a text, and sorts its fields.
fn pretty(text: &str) -> String {
    format!("{:#}\n", text.parse::<Value>().unwrap())
}

#[test]
fn exports_are_read_in_any_layout_and_encoding() {
    for (format, text, keys) in EXPORTS {
        for layout in [text.replace('\n', "") + "\n", pretty(text)] {
            for (saving, bytes) in savings(&layout) {
                assert_eq!(import(format, bytes), (keys.to_owned(), String::new()), "{saving}");
            }
        }
        check(format, &format!("{text}\n\u{feff}{text}"), &format!("{keys} {keys}"), "");
    }
    check(Format::Etcd, r#"{"key":"YQ==","value":"Yg==","version":"1","lease":"0"}"#, "a=b", "");
    check(Format::Etcd, r#"{"header":{"revision":5}}"#, "", "");
    check(Format::Consul, r#"[{"LockIndex":0,"Key":"a","Flags":0,"Value":null}]"#, "a=", "");
    check(Format::Consul, "[]", "", "");
}

#[test]
fn export_that_is_cut_anywhere_fails() {
    for (format, text, keys) in EXPORTS {
        check(format, "", "", "refused: does not begin with JSON");
        for end in 1..text.len() {
            let (found, messages) = import(format, &text[..end]);
            assert!(keys.starts_with(&found) && messages.contains("cut off"), "{end}: {messages}");
        }
    }
}

#[test]
fn partial_etcd_exports_are_reported() {
    let page = |end: &str| format!(r#"{{"kvs":[{{"key":"YQ==","value":"Yg=="}}],{end}}}"#);
    let first = |count: u64| page(&format!(r#""more":true,"count":"{count}""#));
    let last = page(r#""count":1"#);
    for (text, keys, message) in [
        (first(2), "a=b", "error 2: missing, because etcd has more keys"),
        (first(2) + &last, "a=b a=b", ""),
        (first(3) + &last, "a=b a=b", "warning: keys may be missing"),
        (page(r#""count":2"#), "a=b", "warning: keys may be missing"),
        (r#"{"header":{},"count":4}"#.to_owned(), "", "error 1: missing, because the export only"),
        (r#"{"kvs":[{"key":"YQ=="}],"count":1}"#.to_owned(), "a=", "warning: no key"),
        (r#"{"key":"YQ=="}"#.to_owned(), "a=", "warning: no key"),
        (r#"{"header":{},"count":x}"#.to_owned(), "", "error 1: expected value"),
        (r#"{"header":{},"deleted":1}"#.to_owned(), "", "error 1: unknown field"),
    ] {
        check(Format::Etcd, &text, keys, message);
    }
}

#[test]
fn leases_and_flags_cause_one_warning() {
    let leased = r#"{"key":"YQ==","value":"","lease":7587899989070819848}"#;
    check(Format::Etcd, &leased.repeat(2), "a= a=", "warning: keys with a lease, such as `a`");
    for (field, message) in [
        (r#""flags":0.0"#, ""),
        (r#""flags":42"#, "warning: keys with flags, such as `a`"),
        (r#""flags":3304740253564472344"#, "warning: the keys of locks"),
        (r#""flags":3304740253564472300"#, "warning: the keys of locks"),
        (r#""Session":"b7c2dcbe""#, "warning: the keys of locks"),
        (r#""namespace":"shop""#, "warning: keys such as `a` are stored without"),
        (r#""namespace":"default","partition":"default""#, ""),
    ] {
        check(Format::Consul, &format!(r#"{{"key":"a",{field}}}"#).repeat(2), "a= a=", message);
    }
    check(Format::Consul, r#"{"key":"\ufffd"}"#, r"\xef\xbf\xbd=", "warning: keys such as");
}

#[test]
fn invalid_entry_does_not_affect_the_others() {
    let long = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(400));
    for (entry, message) in [
        (r#"{"key":"a"}"#, "error 1: `key` is not Base64"),
        (r#"{"key":"YQ==","value_base64":"YQ=="}"#, "error 1: unknown field"),
        ("{}", "error 1: missing field"),
        ("null", "error 1: expected an object"),
        (&long, "error 1: longer than 300"),
    ] {
        check(Format::Etcd, &ETCD.replace('[', &format!("[{entry},")), ETCD_KEYS, message);
    }
}

#[test]
fn etcd_response_may_exceed_the_limit_of_an_entry() {
    let entries = r#"{"key":"YQ==","value":"Yg=="},"#.repeat(1000);
    let text = ETCD.replace('[', &format!("[{entries}")).replace('\n', "");
    check(Format::Etcd, &text, &("a=b ".repeat(1000) + ETCD_KEYS), "");
}

#[test]
fn export_in_another_format_gets_advice() {
    for (text, own, advice) in [
        (ETCD, Some(Format::Etcd), "--format etcd"),
        (CONSUL, Some(Format::Consul), "--format consul"),
        (r#"{"Item":{"id":{"S":"a"}}}"#, None, "'.Item | {key"),
        (r#"{"Items":[{"id":{"N":"1"}}],"Count":1}"#, None, "'.Items[] | {key"),
        (r#"{"Keys":{"id":{"S":"a"}}}"#, None, ".NewImage"),
        (r#"{"id":{"S":"a"}}"#, None, "DynamoDB"),
        (r#"{"itemCount":1,"dataFileS3Key":"a"}"#, None, "manifest"),
    ] {
        let formats = <Format as clap::ValueEnum>::value_variants();
        for format in formats.iter().filter(|format| Some(**format) != own) {
            for layout in [text.replace('\n', ""), pretty(text)] {
                let messages = import(*format, layout).1;
                assert!(messages.contains(advice), "{format:?} {text}: {messages}");
            }
        }
        let pipe = SlowPipe(Cursor::new(pretty(text).into()));
        let messages = import_from(Format::Jsonl, Box::new(pipe)).1;
        assert!(messages.starts_with("refused") && messages.contains(advice), "{messages}");
    }
    check(Format::Csv, &pretty(CONSUL), "", "refused: looks like");
    let (keys, messages) = import(Format::Tsv, "{\"id\":{\"S\":\"a\"}}\tv\n");
    assert!(keys.ends_with("=v") && messages.starts_with("warning"), "{messages}");
    check(Format::Etcd, "/app/name\n{}\n", "", "refused: does not begin with JSON");
}

#[test]
fn own_json_that_resembles_an_export_is_still_stored() {
    let own = |key: &str, value: &str| format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}\n");
    check(Format::Jsonl, &own("a", "Yg=="), "a=Yg==", "warning: the values look like Base64");
    check(Format::Jsonl, &own("YQ==", "AP8K"), "YQ===AP8K", "warning: the keys and values look");
    for value in ["", "true", "bobs", "12345678", "deadbeef", "password", "/9j/4A=="] {
        check(Format::Jsonl, &own("name", value), &format!("name={value}"), "");
    }
    for first in [r#"{"key":"x","flags":0}"#, r#"{"key":"x","flags":0"#] {
        check(Format::Jsonl, &format!("{first}\n{}", own("a", "b")), "a=b", "error 1");
    }
    assert_eq!(import(Format::Jsonl, r#"{"key":"a","fields":{"S":"1","kvs":"2"}}"#).1, "");
}

proptest! {
    #[test]
    fn damaged_exports_never_panic_and_do_not_depend_on_buffers(
        edits in prop::collection::vec(
            (any::<prop::sample::Index>(), prop::sample::select(&b"{}[]\"\\:,\n0A\xff"[..])),
            0..6,
        ),
        capacity in 1..40_usize,
        size_max in 0..200_usize,
    ) {
        for (store, text) in [(Store::Etcd, ETCD), (Store::Consul, CONSUL)] {
            let mut bytes = text.as_bytes().to_vec();
            for (at, byte) in &edits {
                *at.get_mut(&mut bytes) = *byte;
            }
            let read = |capacity| {
                let mut input = BufReader::with_capacity(capacity, bytes.as_slice());
                let mut export = KvExport::new(store);
                Vec::from_iter(std::iter::from_fn(|| export.next(&mut input, size_max).unwrap()))
            };
            prop_assert_eq!(read(capacity), read(1000));
            import(Format::Jsonl, bytes);
        }
    }
}
