//! Requests cut anywhere, numbers, patterns, and commands on one value, with the replies of Redis.

use std::ops::Range;

use proptest::prelude::*;

use super::change::{Call, Entry, apply};
use super::number::{Decimal, parse_integer};
use super::reply::Reply;
use super::request::{Arguments, OwnedArguments, Parsed, parse};
use super::{glob, table};

const SIZE_MAX: usize = 1 << 20;
const TOTAL_MAX: usize = 4 << 20;

/// Carries out a line on the value, and returns the reply in one line.
fn run(entry: &mut Entry, now_ms: u64, line: &str) -> String {
    let mut owned = OwnedArguments::default();
    line.split(' ').for_each(|word| owned.push(word.trim_matches('"').as_bytes()));
    let arguments = owned.as_ref();
    let command = table::find(arguments.get(0)).unwrap_or_else(|| panic!("{line}"));
    assert!(command.takes(arguments.len()), "{line}");
    let mut out = Vec::new();
    let reply = &mut Reply { out: &mut out, is_resp3: false };
    apply(command.verb, entry, Call { arguments, now_ms, chance: 7, size_max: SIZE_MAX, reply });
    // As the next command finds it.
    if entry.expiry_ms != 0 && entry.expiry_ms <= now_ms {
        *entry = Entry::default();
    }
    let stored = entry.clone().into_stored();
    *entry = stored.map_or_else(Entry::default, |bytes| Entry::stored(bytes, entry.expiry_ms));
    String::from_utf8(out).unwrap().trim_end().replace("\r\n", " ")
}

fn check(lines: &[(&str, &str)]) {
    let mut entry = Entry::default();
    for (line, reply) in lines {
        assert_eq!(run(&mut entry, 1_000_000, line), *reply, "{line}");
    }
}

/// Commands with many fields use an index, and must keep the order and the handling of repeated fields.
#[test]
fn many_fields_in_one_command_act_like_one_field_each() {
    let pairs: Vec<String> = (0..60).map(|it| format!("f{} v{it}", it * 7 % 40)).collect();
    let (mut at_once, mut singly) = (Entry::default(), Entry::default());
    for entry in [&mut at_once, &mut singly] {
        assert_eq!(run(entry, 1, "hset k f21 old other kept"), ":2");
    }
    assert_eq!(run(&mut at_once, 1, &format!("hset k {}", pairs.join(" "))), ":39");
    pairs.iter().for_each(|pair| drop(run(&mut singly, 1, &format!("hset k {pair}"))));
    assert_eq!(at_once, singly);
    let fields = format!("{}other", "absent ".repeat(20));
    let found = format!("*21 {}$4 kept", "$-1 ".repeat(20));
    assert_eq!(run(&mut at_once, 1, &format!("hmget k {fields}")), found);
    assert_eq!(run(&mut at_once, 1, &format!("hdel k {fields} other")), ":1");
}

#[test]
fn hash_reply_that_repeats_a_large_value_is_refused() {
    const REFUSED: &str = "-ERR the reply would exceed 32 MiB: request fewer fields";
    let mut entry = Entry::default();
    assert_eq!(run(&mut entry, 1, &format!("hset k f {}", "v".repeat(512 << 10))), ":1");
    for line in [format!("hmget k{}", " f".repeat(65)), "hrandfield k -65 withvalues".to_owned()] {
        let reply = run(&mut entry, 1, &line);
        assert!(reply == REFUSED, "{line}: a reply of {} bytes", reply.len());
    }
    assert!(run(&mut entry, 1, "hrandfield k -65").starts_with("*65 "));
}

#[test]
fn strings_and_counters_match_redis() {
    check(&[
        ("get k", "$-1"),
        ("set k 10", "+OK"),
        ("incr k", ":11"),
        ("decrby k 20", ":-9"),
        ("incrbyfloat k 0.1", "$4 -8.9"),
        ("incr k", "-ERR value is not an integer or out of range"),
        ("set k 9223372036854775807", "+OK"),
        ("incr k", "-ERR increment or decrement would overflow"),
        ("set k Hello NX", "$-1"),
        ("set k Hello XX GET", "$19 9223372036854775807"),
        ("append k World", ":10"),
        ("getrange k -5 -1", "$5 World"),
        ("getrange k 5 2", "$0"),
        ("setrange k 12 !", ":13"),
        ("strlen k", ":13"),
        ("setnx k x", ":0"),
        ("getdel k", "$13 HelloWorld\0\0!"),
        ("setbit k 7 1", ":0"),
        ("bitcount k", ":1"),
        ("bitpos k 1", ":7"),
        ("getbit k 100", ":0"),
        ("hget k f", "-WRONGTYPE Operation against a key holding the wrong kind of value"),
        ("set k v EX 10 PX 10", "-ERR syntax error"),
        ("set k v EX 0", "-ERR invalid expire time in 'set' command"),
        ("type k", "+string"),
        ("del k", ":1"),
        ("del k", ":0"),
    ]);
}

#[test]
fn key_expiry_matches_redis() {
    check(&[
        ("expire k 10", ":0"),
        ("ttl k", ":-2"),
        ("set k v", "+OK"),
        ("ttl k", ":-1"),
        ("expire k 10 XX", ":0"),
        ("expire k 10", ":1"),
        ("pttl k", ":10000"),
        ("expire k 5 GT", ":0"),
        ("expire k 5 LT", ":1"),
        ("ttl k", ":5"),
        ("expiretime k", ":1704068205"),
        ("pexpire k 5500", ":1"),
        ("expiretime k", ":1704068206"),
        ("expire k 5", ":1"),
        ("append k w", ":2"),
        ("ttl k", ":5"),
        ("set k w KEEPTTL", "+OK"),
        ("ttl k", ":5"),
        ("persist k", ":1"),
        ("ttl k", ":-1"),
        ("getex k PX 1500", "$1 w"),
        ("ttl k", ":2"),
        ("set k v", "+OK"),
        ("ttl k", ":-1"),
        (
            "expire k 1 NX GT",
            "-ERR NX and XX, GT or LT options at the same time are not compatible",
        ),
        ("pexpireat k 1", ":1"),
        ("exists k", ":0"),
    ]);
}

#[test]
fn hash_is_stored_as_one_value() {
    check(&[
        ("hset h a 1 b 2", ":2"),
        ("hset h a 3 c 4", ":1"),
        ("hgetall h", "*6 $1 a $1 3 $1 b $1 2 $1 c $1 4"),
        ("hincrby h a 4", ":7"),
        ("hincrbyfloat h b 0.5", "$3 2.5"),
        ("hincrby h b 1", "-ERR hash value is not an integer"),
        ("hmget h a x", "*2 $1 7 $-1"),
        ("get h", "-WRONGTYPE Operation against a key holding the wrong kind of value"),
        ("mget h", "$-1"),
        ("type h", "+hash"),
        ("object encoding h", "$8 listpack"),
        ("hscan h 0 MATCH a*", "*2 $1 0 *2 $1 a $1 7"),
        ("hdel h a b c x", ":3"),
        ("exists h", ":0"),
        ("set h v", "+OK"),
    ]);
}

#[test]
fn numbers_are_canonical_and_decimals_are_exact() {
    for (text, number) in [
        ("0", Some(0)),
        ("-1", Some(-1)),
        ("9223372036854775807", Some(i64::MAX)),
        ("-9223372036854775808", Some(i64::MIN)),
        ("9223372036854775808", None),
        ("-0", None),
        ("01", None),
        ("+1", None),
        (" 1", None),
        ("", None),
    ] {
        assert_eq!(parse_integer(text.as_bytes()), number, "{text}");
    }
    for (a, b, sum) in [
        ("0.1", "0.2", "0.3"),
        ("3.0e3", "200", "3200"),
        ("1", "-1.1", "-0.1"),
        ("17179869184", "17179869184", "34359738368"),
        ("1.23e-5", "0", "0.0000123"),
        ("5.0", "0", "5"),
    ] {
        let number = |text: &str| Decimal::parse(text.as_bytes()).unwrap();
        assert_eq!(number(a).plus(number(b)).unwrap().to_string(), sum);
    }
    assert!(Decimal::parse(b"1 ").is_none() && Decimal::parse(b"").is_none());
    assert_eq!(Decimal::parse(b"-inf").unwrap().plus(Decimal::Finite(0)), None);
}

#[test]
fn patterns_match_as_in_redis() {
    for (pattern, text, is_match) in [
        ("*", "", true),
        ("h?llo", "hello", true),
        ("h[ae]llo", "hallo", true),
        ("h[^e]llo", "hello", false),
        ("h[a-b]llo", "hbllo", true),
        ("a*b*c", "aXbXbXc", true),
        ("a*b", "aXbX", false),
        ("\\*", "*", true),
        ("\\*", "x", false),
        ("[", "x", false),
    ] {
        assert_eq!(
            glob::matches(pattern.as_bytes(), text.as_bytes()),
            is_match,
            "{pattern} {text}"
        );
    }
    // Not exponential.
    assert!(!glob::matches(
        &b"a*".repeat(50),
        &[b'a'; 10_000][..].iter().map(|_| b'b').collect::<Vec<_>>()
    ));
}

#[test]
fn command_table_is_sorted_and_case_insensitive() {
    assert!(table::COMMANDS.windows(2).all(|pair| pair[0].name < pair[1].name));
    assert_eq!(table::find(b"GeT").unwrap().verb, table::Verb::Get);
    assert!(table::find(b"lpush").is_none());
    assert!(
        table::COMMANDS.iter().all(|it| table::find(it.name.as_bytes()).unwrap().verb == it.verb)
    );
    let keys = |name: &[u8], count| table::find(name).unwrap().keys(count).collect::<Vec<_>>();
    assert_eq!(
        (keys(b"mset", 5), keys(b"del", 3), keys(b"ping", 1)),
        (vec![1, 3], vec![1, 2], vec![])
    );
}

fn words(bytes: &[u8], ranges: &[Range<u32>]) -> Vec<Vec<u8>> {
    Arguments::new(bytes, ranges).iter().map(<[u8]>::to_vec).collect()
}

proptest! {
    #[test]
    fn request_parses_identically_at_any_split(
        arguments in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..20), 1..6),
    ) {
        let mut bytes = format!("*{}\r\n", arguments.len()).into_bytes();
        for argument in &arguments {
            bytes.extend(format!("${}\r\n", argument.len()).bytes().chain(argument.iter().copied()));
            bytes.extend(b"\r\n");
        }
        let mut ranges = Vec::new();
        for cut in 0..bytes.len() {
            prop_assert_eq!(parse(&bytes[..cut], SIZE_MAX, TOTAL_MAX, &mut ranges), Parsed::Partial);
        }
        let size = bytes.len();
        bytes.extend(b"*1\r\n");
        prop_assert_eq!(parse(&bytes, SIZE_MAX, TOTAL_MAX, &mut ranges), Parsed::Whole(size));
        prop_assert_eq!(words(&bytes, &ranges), arguments);
    }

    #[test]
    fn oversized_input_is_skipped_at_any_split(
        sizes in proptest::collection::vec(0usize..40, 1..6), pieces in proptest::collection::vec(1usize..30, 1..9),
    ) {
        let mut bytes = format!("*{}\r\n", sizes.len()).into_bytes();
        for size in &sizes {
            bytes.extend(format!("${size}\r\n{}\r\n", "$".repeat(*size)).bytes());
        }
        let total = bytes.len();
        bytes.extend(b"*1\r\n$4\r\nPING\r\n");
        let is_long = sizes.iter().any(|size| *size > 20) || total - 2 > 100;
        match parse(&bytes, 20, 100, &mut Vec::new()) {
            Parsed::Whole(size) => prop_assert!(!is_long && size == total),
            Parsed::TooLong(mut at, mut skip) => {
                prop_assert!(is_long);
                let (mut there, mut is_over) = (at, false);
                for piece in pieces.iter().cycle() {
                    there = (there + piece).min(bytes.len());
                    let (used, ends) = skip.take(&bytes[at..there]).unwrap();
                    (at, is_over) = (at + used, ends);
                    if ends || there == bytes.len() {
                        break;
                    }
                }
                prop_assert!(is_over && at == total, "{} of {}", at, total);
            }
            other => prop_assert!(false, "{:?}", other),
        }
    }

    #[test]
    fn random_bytes_never_panic(bytes: Vec<u8>, pattern: Vec<u8>) {
        let _ = parse(&bytes, SIZE_MAX, TOTAL_MAX, &mut Vec::new());
        let _ = parse(&[b"*2\r\n$", &bytes[..]].concat(), SIZE_MAX, TOTAL_MAX, &mut Vec::new());
        super::request::keys(&[b"*2\r\n$3\r\nGET\r\n$", &bytes[..]].concat(), &mut |_, _| {});
        let _ = (glob::matches(&pattern, &bytes), super::hash::Hash::decode(&bytes));
        let _ = (Decimal::parse(&bytes), parse_integer(&bytes));
    }
}

#[test]
fn lookahead_finds_upcoming_keys() {
    let one = |name: &str, key: &str, more: &str| {
        let count = 2 + more.matches('$').count();
        format!("*{count}\r\n$3\r\n{name}\r\n${}\r\n{key}\r\n{more}", key.len())
    };
    let all = one("GET", "first", "")
        + &one("SET", "the second key", "$2\r\nvv\r\n")
        + &one("get", "x", "");
    let mut found = Vec::new();
    super::request::keys(all.as_bytes(), &mut |key, is_write| {
        found.push((String::from_utf8_lossy(key).into_owned(), is_write))
    });
    let expected = [("first", false), ("the second key", true), ("x", false)];
    assert_eq!(found, expected.map(|(key, is_write)| (key.to_owned(), is_write)));
    for cut in 0..all.len() {
        super::request::keys(&all.as_bytes()[..cut], &mut |_, _| {});
    }
}

#[test]
fn inline_command_is_split_as_in_a_shell() {
    let mut ranges = Vec::new();
    assert_eq!(parse(b"  set  a b\r\n", SIZE_MAX, TOTAL_MAX, &mut ranges), Parsed::Whole(12));
    assert_eq!(words(b"  set  a b\r\n", &ranges), [&b"set"[..], b"a", b"b"]);
    let quoted = b"set \"a b\\x41\\n\" 'it\\'s'\n";
    let parts = vec![b"set".to_vec(), b"a bA\n".to_vec(), b"it's".to_vec()];
    assert_eq!(
        parse(quoted, SIZE_MAX, TOTAL_MAX, &mut ranges),
        Parsed::Quoted(quoted.len(), parts)
    );
    let broken = "ERR Protocol error: unbalanced quotes in request";
    assert_eq!(parse(b"set \"a\n", SIZE_MAX, TOTAL_MAX, &mut ranges), Parsed::Broken(broken));
}
