//! The command line as scripts see it: exit codes, JSON documents, and nothing else on stdout. The
//! manual defines the behaviour; each test here checks one line of it.

#![expect(clippy::disallowed_methods, reason = "the real clock says when a ttl is over")]

use std::fs;
use std::thread;
use std::time::Duration;

use annulus_net::client::{BlockingNamespace, Error, ReadOptions, WriteOptions};
use annulus_net::wire::{OperationFlags, Ttl};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::support::nodes::{Nodes, free_ports};
use crate::support::server::{
    LONG_TIMEOUT, Setup, annulus, annulus_with_input, bench, binary, eventually, plain_command,
    run_with_input, scratch,
};

fn setup(dir: &tempfile::TempDir) -> Setup {
    Setup::new(dir.path().join("data")).with("shards", "2")
}

fn lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).expect("a JSON document a line")).collect()
}

#[test]
fn commands_have_help_examples_and_bad_usage_exits_2() {
    let commands: &[&[&str]] = &[
        &["serve"],
        &["doctor"],
        &["put"],
        &["get"],
        &["del"],
        &["import"],
        &["export"],
        &["ns", "create"],
        &["ns", "list"],
        &["ns", "set"],
        &["ns", "drop"],
        &["ring"],
        &["stats"],
        &["status"],
        &["snapshot", "create"],
        &["snapshot", "list"],
        &["snapshot", "delete"],
        &["inspect"],
    ];
    for command in commands {
        let ran = annulus([*command, &["--help"]].concat()).expect_code(0);
        assert!(ran.text().contains("xample"), "{command:?}: {}", ran.text());
        assert!(ran.stderr.is_empty(), "{command:?}: {}", ran.stderr);
        let ran = annulus([*command, &["--no-such-flag"]].concat()).expect_code(2);
        assert!(ran.stdout.is_empty() && ran.stderr.contains("no-such-flag"), "{ran:?}");
    }
    let _ = annulus(["frobnicate"]).expect_code(2);
    let empty: [&str; 0] = [];
    let _ = annulus(empty).expect_code(2);
}

#[test]
fn version_and_status_show_the_same_commit_and_format_version() {
    let dir = scratch();
    let server = setup(&dir).start();
    let status = server.cli(&["status", "--json"]).expect_code(0).json();
    let node = &status["nodes"][0];
    let commit = node["commit"].as_str();
    let version = format!(
        "{} ({}format version {})\n",
        env!("CARGO_PKG_VERSION"),
        commit.map(|commit| format!("commit {commit}, ")).unwrap_or_default(),
        node["level"]
    );
    assert_eq!(annulus(["--version"]).expect_code(0).text(), format!("annulus {version}"));
    let of_bench = run_with_input(&bench(), ["--version"], b"").expect_code(0);
    assert_eq!(of_bench.text(), format!("annulus-bench {version}"));
    let table = server.cli(&["status"]).expect_code(0);
    assert!(table.text().lines().nth(1).unwrap().ends_with(commit.unwrap_or("-")), "{table:?}");
}

#[test]
fn secret_in_place_of_a_path_is_not_printed() {
    const SECRET: &str = "3f0c9a41d27be8650c13f7a9e24b8d5176c0aa3e";
    let dir = scratch();
    let address = format!("127.0.0.1:{}", free_ports(1, 1));
    let login = format!("annulus://web:{SECRET}@{address}");
    let key = format!("-----BEGIN PRIVATE KEY-----\n{SECRET}\n-----END PRIVATE KEY-----");
    let base64 = format!("Ab/{SECRET}=");
    let serve =
        "serve --listen 127.0.0.1:0 --peer-listen 127.0.0.1:0 --admin-listen off --shards 1";
    // A last word in capitals is a variable.
    let cases: [(&str, &[&str]); 10] = [
        ("login", &[&login, &key]),
        ("login --cluster-secret-file", &[SECRET, &login]),
        ("login --data-dir", &[SECRET, &login]),
        ("status --tls-ca", &[SECRET, &login]),
        ("status ANNULUS_CLUSTER_SECRET_FILE", &[SECRET]),
        ("backup list . --key-file", &[&base64]),
        ("user add web --admin --secret-file", &[&base64]),
        ("serve --help ANNULUS_JOIN", &[&login]),
        (&format!("{serve} --tls-cert cert.pem ANNULUS_TLS_KEY"), &[&key]),
        (&format!("{serve} --cluster-key-file"), &[&base64]),
    ];
    fs::write(dir.path().join("cert.pem"), "").unwrap();
    for (line, values) in cases {
        for value in values {
            let mut command = plain_command("timeout");
            command.arg("60").arg(binary()).current_dir(&dir);
            command.env("ANNULUS_ADDR", &address).env("XDG_CONFIG_HOME", dir.path());
            match line.rsplit_once(' ').filter(|(_, last)| last.starts_with("ANNULUS_")) {
                Some((words, variable)) => command.args(words.split(' ')).env(variable, value),
                None => command.args(line.split(' ')).arg(value),
            };
            let output = command.output().unwrap();
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            let is_hidden =
                ["***", "looks like a secret", "[env: "].iter().any(|it| text.contains(it));
            assert!(is_hidden && !text.contains(SECRET), "{line}: {text}");
        }
    }
}

#[test]
fn backup_key_in_place_of_its_file_is_not_shown_by_a_running_node() {
    let (dir, key) = (scratch(), "k3Jx0qL+9vT/mW2pZ8rYc5uHn1eBd7a=");
    let target = dir.path().display().to_string();
    let server = setup(&dir).with("backup", &target).with("backup-key-file", key).start();
    let show = |command: &[&str]| server.cli(command).text().to_owned();
    eventually("the backup fails", Duration::from_secs(60), || {
        show(&["status"]).contains("backup-key-file")
    });
    let shown = show(&["status"])
        + &show(&["config", "show", "--json"])
        + &server.await_log("cannot use backup-key-file");
    assert!(!shown.contains(key), "{shown}");
}

#[test]
fn commands_exit_3_without_a_server() {
    let address = format!("127.0.0.1:{}", free_ports(1, 1));
    let commands: &[&[&str]] = &[
        &["put", "k", "v"],
        &["get", "k"],
        &["del", "k"],
        &["export"],
        &["ns", "list"],
        &["status"],
        &["stats"],
        &["ring"],
        &["snapshot", "list"],
    ];
    for command in commands {
        let ran = annulus([*command, &["--addr", &address, "--timeout", "500ms"]].concat());
        let ran = ran.expect_code(3);
        assert!(ran.stdout.is_empty() && ran.stderr.contains(&address), "{ran:?}");
    }
}

#[test]
fn put_get_and_del_print_values_or_nothing() {
    let dir = scratch();
    let server = setup(&dir).start();
    let quiet = server.cli(&["put", "k", "v"]).expect_code(0);
    assert!(quiet.stdout.is_empty() && quiet.stderr.is_empty(), "{quiet:?}");
    assert_eq!(server.cli(&["get", "k"]).expect_code(0).stdout, b"v");
    let absent = server.cli(&["get", "nothing"]).expect_code(1);
    assert!(absent.stdout.is_empty(), "{absent:?}");
    let _ = server.cli(&["del", "k"]).expect_code(0);
    let _ = server.cli(&["get", "k"]).expect_code(1);
    // Bytes of all values, from a file and from stdin.
    let bytes: Vec<u8> = (0..=255u8).cycle().take(100_000).collect();
    let file = dir.path().join("value");
    fs::write(&file, &bytes).unwrap();
    let _ = server.cli(&["put", "f", "--file", file.to_str().unwrap()]).expect_code(0);
    assert!(server.cli(&["get", "f"]).expect_code(0).stdout == bytes);
    let _ = server.cli_with_input(&["put", "s", "-"], &bytes).expect_code(0);
    assert!(server.cli(&["get", "s"]).expect_code(0).stdout == bytes);
    let _ = server.cli(&["put", "e", ""]).expect_code(0);
    assert!(server.cli(&["get", "e"]).expect_code(0).stdout.is_empty());
    // A value above the size limit is refused; a key above the limit is invalid input.
    fs::write(&file, vec![0; (1 << 20) + 1]).unwrap();
    let _ = server.cli(&["put", "big", "--file", file.to_str().unwrap()]).expect_code(4);
    let _ = server.cli(&["put", &"k".repeat(4097), "v"]).expect_code(2);
    let _ = server.cli(&["put", "k", "--file", "/no/such/file"]).expect_code(2);
    let _ = server.cli(&["get", "k", "--ns", "nobody"]).expect_code(4);
    let _ = server.cli(&["get", "k", "--timeout", "0s"]).expect_code(2);
}

#[test]
fn json_output_includes_consistency_details() {
    let dir = scratch();
    let server = setup(&dir).start();
    let put = server.cli(&["put", "k", "v", "--json"]).expect_code(0).json();
    let version = put["version"].as_str().unwrap().to_owned();
    assert_eq!((&put["acks"], &put["primary"], &put["durable"]), (&1.into(), &1.into(), &1.into()));
    assert!(put.get("context").is_some());
    let get = server.cli(&["get", "k", "--json"]).expect_code(0).json();
    assert_eq!(get["values"][0]["value_base64"], STANDARD.encode("v"));
    assert_eq!(get["values"][0]["version"], version);
    assert_eq!(get["values"][0]["expires_at"], Value::Null);
    assert!(get["as_of"].as_str().unwrap().starts_with("20"), "{get}");
    assert_eq!(get["primaries_read"], 1);
    let absent = server.cli(&["get", "nothing", "--json"]).expect_code(1).json();
    assert_eq!(absent["values"], serde_json::json!([]));
    let del = server.cli(&["del", "k", "--if-version", &version, "--json"]).expect_code(0).json();
    assert!(del["version"].is_string());
}

#[test]
fn conditions_and_ttl_work_from_the_command_line() {
    let dir = scratch();
    let server = setup(&dir).start();
    let put = server.cli(&["put", "k", "1", "--if-absent", "--json"]).expect_code(0).json();
    let version = put["version"].as_str().unwrap();
    let again = server.cli(&["put", "k", "2", "--if-absent", "--json"]).expect_code(1).json();
    assert_eq!((&again["condition"], &again["version"]), (&false.into(), &version.into()));
    let _ = server.cli(&["put", "k", "2", "--if-version", version]).expect_code(0);
    let _ = server.cli(&["put", "k", "3", "--if-version", version]).expect_code(1);
    let _ = server.cli(&["del", "k", "--if-version", version]).expect_code(1);
    let _ = server.cli(&["put", "k", "3", "--if-version", "rubbish"]).expect_code(2);
    assert_eq!(server.cli(&["get", "k"]).expect_code(0).stdout, b"2");
    let _ = server.cli(&["put", "t", "v", "--ttl", "300ms"]).expect_code(0);
    thread::sleep(Duration::from_millis(400));
    let _ = server.cli(&["get", "t"]).expect_code(1);
    let _ = server.cli(&["put", "h", "v", "--ttl", "12h"]).expect_code(0);
    let get = server.cli(&["get", "h", "--json"]).expect_code(0).json();
    assert!(get["values"][0]["expires_at"].is_string(), "{get}");
    let _ = server.cli(&["put", "h", "v", "--ttl", "soon"]).expect_code(2);
}

#[test]
fn siblings_exit_1_show_in_json_and_resolve_with_a_context() {
    let dir = scratch();
    let server = setup(&dir).start();
    let _ = server.cli(&["ns", "create", "carts", "--n", "1", "--mode", "siblings"]).expect_code(0);
    for value in ["a", "b"] {
        let _ = server.cli(&["put", "k", value, "--ns", "carts"]).expect_code(0);
    }
    let ran = server.cli(&["get", "k", "--ns", "carts"]).expect_code(1);
    assert!(ran.stdout.is_empty() && ran.stderr.contains("2 concurrent values"), "{ran:?}");
    let both = server.cli(&["get", "k", "--ns", "carts", "--json"]).expect_code(1).json();
    assert_eq!(both["values"].as_array().unwrap().len(), 2);
    let context = both["context"].as_str().unwrap();
    let merged = ["put", "k", "ab", "--ns", "carts", "--context", context];
    let _ = server.cli(&merged).expect_code(0);
    assert_eq!(server.cli(&["get", "k", "--ns", "carts"]).expect_code(0).stdout, b"ab");
    let wrong = ["put", "other", "x", "--ns", "carts", "--context", context];
    let _ = server.cli(&wrong).expect_code(4);
    let _ = server.cli(&["put", "k", "x", "--context", "zz"]).expect_code(2);
}

#[test]
fn import_reports_bad_lines_and_strict_stops_at_the_first() {
    let dir = scratch();
    let server = setup(&dir).start();
    let input = b"{\"key\":\"a\",\"value\":\"1\"}\n\
        not json\n\
        {\"key\":\"b\",\"value_base64\":\"AP8=\"}\n\
        \n\
        {\"key\":\"\",\"value\":\"empty key\"}\n\
        {\"key\":\"c\",\"value\":\"3\",\"ttl\":\"12h\"}\n\
        {\"key\":\"d\"}\n\
        {\"key\":\"last\",\"value\":\"no newline\"}";
    let ran = server.cli_with_input(&["import", "-"], input).expect_code(2);
    let summary = ran.json();
    assert_eq!((&summary["written"], &summary["failed"]), (&4.into(), &3.into()));
    assert!(summary["seconds"].is_number());
    for line in ["line 2", "line 5", "line 7"] {
        assert!(ran.stderr.contains(line), "{}", ran.stderr);
    }
    assert_eq!(server.cli(&["get", "b"]).expect_code(0).stdout, [0, 255]);
    assert_eq!(server.cli(&["get", "last"]).expect_code(0).stdout, b"no newline");
    let _ = server.cli(&["del", "last"]).expect_code(0);
    let ran = server.cli_with_input(&["import", "-", "--strict"], input).expect_code(2);
    assert_eq!(ran.json()["failed"], 1);
    let _ = server.cli(&["get", "last"]).expect_code(1);
    // The file extension selects tab-separated values.
    let tsv = dir.path().join("data.tsv");
    fs::write(&tsv, "tab\\tkey\tline\\nend\nplain\tvalue\n").unwrap();
    let summary = server.cli(&["import", tsv.to_str().unwrap()]).expect_code(0).json();
    assert_eq!(summary["written"], 2);
    assert_eq!(server.cli(&["get", "tab\tkey"]).expect_code(0).stdout, b"line\nend");
    let _ = server.cli(&["import", "/no/such/file.jsonl"]).expect_code(2);
}

#[test]
fn export_and_import_round_trip() {
    let (dir, other) = (scratch(), scratch());
    let server = setup(&dir).start();
    let mut input = String::new();
    for number in 0..1_500u32 {
        let key = STANDARD.encode([&number.to_be_bytes()[..], &[0xff, 0, 0x0a]].concat());
        let size = usize::try_from(number).unwrap() % 900;
        let value = STANDARD.encode(vec![number.to_le_bytes()[0]; size]);
        input.push_str(&format!("{{\"key_base64\":\"{key}\",\"value_base64\":\"{value}\"}}\n"));
    }
    input.push_str("{\"key\":\"p\\u00e4ge\",\"value\":\"\\u2028 \\\"q\\\"\"}\n");
    let _ = server.cli_with_input(&["import", "-"], input.as_bytes()).expect_code(0);
    let exported = server.cli(&["export"]).expect_code(0);
    assert_eq!(lines(exported.text()).len(), 1_501);
    let second = setup(&other).start();
    let summary = second.cli_with_input(&["import", "-"], &exported.stdout).expect_code(0).json();
    assert_eq!((&summary["written"], &summary["failed"]), (&1_501.into(), &0.into()));
    let sorted = |text: &str| {
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    };
    let again = second.cli(&["export"]).expect_code(0);
    assert!(sorted(exported.text()) == sorted(again.text()));
    // Exports of single partitions add up to the whole.
    let ring = server.cli(&["ring", "--key", "p\u{e4}ge", "--json"]).expect_code(0).json();
    let partition = ring["partition"].to_string();
    let part = server.cli(&["export", "--partition", &partition]).expect_code(0);
    assert!(part.text().contains("p\u{e4}ge"), "{}", part.text());
    assert!(lines(part.text()).len() < 100);
    let _ = server.cli(&["export", "--partition", "32768"]).expect_code(2);
    // Export exits quietly when its reader does.
    let address = server.client.to_string();
    let piped = std::process::Command::new("sh")
        .args(["-c", "\"$0\" export --addr \"$1\" | head -n 1"])
        .args([binary().as_os_str(), address.as_ref()])
        .output()
        .unwrap();
    assert!(piped.status.success() && piped.stderr.is_empty(), "{piped:?}");
}

/// Runs the program in a shell, as `$A`, with these variables.
fn in_shell(script: &str, variables: &[(&str, &str)]) -> (i32, String) {
    let mut shell = std::process::Command::new("sh");
    let ran = shell
        .args(["-c", script])
        .env("A", binary())
        .envs([LONG_TIMEOUT])
        .envs(variables.iter().copied())
        .output()
        .expect("a shell runs");
    (
        ran.status.code().expect("it ends by itself"),
        String::from_utf8_lossy(&ran.stderr).into_owned(),
    )
}

#[test]
#[ignore = "slow"]
fn copy_preserves_expiry_siblings_deletes_and_bytes() {
    let dir = scratch();
    let server = setup(&dir).with("value-size-max", "2MiB").start();
    for (from, to, mode) in [("a", "b", "lww"), ("c", "d", "siblings")] {
        for name in [from, to] {
            let create = ["ns", "create", name, "--n", "1", "--mode", mode, "--ttl", "1h"];
            let _ = server.cli(&create).expect_code(0);
        }
        let put = |key: &str, value: &[u8], ttl: &str| {
            let put = ["put", key, "-", "--ttl", ttl, "--ns", from];
            let _ = server.cli_with_input(&put, value).expect_code(0);
        };
        put("ever", b"", "0s");
        put("soon", b"tab\t, quote\", end\r\n", "90m");
        put("tab\tand\nend", &[0xff, 0, 1], "0s");
        put("long", &vec![b'\x01'; 2 << 20], "20000d");
        put("twice", b"one", "0s");
        put("twice", b"two", "90m");
        put("gone", b"x", "0s");
        let _ = server.cli(&["del", "gone", "--ns", from]).expect_code(0);
        // Deletes are imported as well.
        let _ = server.cli(&["put", "gone", "still here", "--ns", to]).expect_code(0);
        let copy = server.cli(&["export", "--versions", "--ns", from]).expect_code(0);
        thread::sleep(Duration::from_millis(50));
        let done = server.cli_with_input(&["import", "-", "--ns", to], &copy.stdout).expect_code(0);
        assert_eq!(done.json()["failed"], 0);
        let lines = |namespace: &str| {
            let exported = server.cli(&["export", "--ns", namespace]).expect_code(0);
            // The remaining time depends on when it was exported; the expiry time does not.
            let row = |line: &str| {
                let mut row: serde_json::Value = serde_json::from_str(line).unwrap();
                if row.get("expires_at").is_some() {
                    row.as_object_mut().unwrap().remove("ttl");
                }
                row.to_string()
            };
            let mut lines: Vec<String> = exported.text().lines().map(row).collect();
            lines.sort();
            lines
        };
        assert_eq!(lines(from).len(), if mode == "siblings" { 6 } else { 5 });
        assert!(lines(from) == lines(to), "{mode}");
    }
    // A server that does not support expiry times is sent the remaining time.
    let left = server.cli(&["export", "--time-left", "--ns", "a"]).expect_code(0);
    assert!(
        !left.text().contains("expires_at") && left.text().contains("\"ttl\":\"1h 29m"),
        "{}",
        left.text()
    );
}

/// The values of a key with their expiry times, sorted.
fn values_of(keys: &BlockingNamespace, key: &[u8], flags: OperationFlags) -> Vec<(Vec<u8>, u64)> {
    let read = keys.read(key, &ReadOptions { flags, ..ReadOptions::default() }).expect("a read");
    let mut values: Vec<_> = read.values.into_iter().map(|it| (it.value, it.expiry_ms)).collect();
    values.sort();
    values
}

#[test]
#[ignore = "slow"]
fn hashed_keys_survive_export_import_backup_and_restore() {
    const FLAGS: [OperationFlags; 2] = [OperationFlags::HASHED, OperationFlags(0)];
    let dir = scratch();
    let source = Nodes::start_with(&dir.path().join("source"), 3, &[], &["--partition-bits", "7"]);
    let copy = setup(&dir).start();
    let modes = ["lww", "siblings", "linearizable"];
    let keys: Vec<[u8; 8]> =
        (1..=24u64).map(|index| index.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes()).collect();
    for mode in modes {
        let _ = source.cli(1, &["ns", "create", mode, "--mode", mode]).expect_code(0);
        let namespace = source.namespace(1, mode);
        for (index, key) in keys.iter().enumerate() {
            // Every second key also exists without the flag.
            for flags in &FLAGS[..=index % 2] {
                for (ttl, value) in [(Ttl::Never, b'a'), (Ttl::Millis(3_600_000), b'b')] {
                    let options = WriteOptions { ttl, flags: *flags, ..WriteOptions::default() };
                    let value = [value, flags.0.to_le_bytes()[0]];
                    // Nodes that have just started may refuse writes for a moment.
                    eventually(
                        "the write is accepted",
                        Duration::from_secs(60),
                        || match namespace.put_with(key, &value, &options) {
                            Err(Error::NotStarted { .. }) => false,
                            written => written.map(|_| true).unwrap(),
                        },
                    );
                }
            }
        }
    }
    let target = dir.path().join("target");
    let _ = source.cli(1, &["backup", target.to_str().unwrap()]).expect_code(0);
    let _ = copy.cli(&["restore", target.to_str().unwrap()]).expect_code(0);
    for mode in modes {
        let mut names = vec![mode.to_owned()];
        // An export reads one replica of each key.
        eventually("all replicas have all writes", Duration::from_secs(60), || {
            (1..=3).map(|node| source.export(node, mode)).all(|lines| {
                let expiring = lines.iter().filter(|line| line.contains("expires_at")).count();
                (expiring, lines.len()) == (36, if mode == "siblings" { 72 } else { 36 })
            })
        });
        for options in [&[][..], &["--versions"]] {
            let name = format!("{mode}-{}", names.len());
            let _ = copy.cli(&["ns", "create", &name, "--mode", mode]).expect_code(0);
            let exported = source.cli(2, &[&["export", "--ns", mode], options].concat());
            let exported = exported.expect_code(0);
            let has_note = exported.stderr.contains("36 keys with concurrent values");
            assert_eq!(has_note, mode == "siblings", "{}", exported.stderr);
            let _ = copy
                .cli_with_input(&["import", "-", "--ns", &name], &exported.stdout)
                .expect_code(0);
            names.push(name);
        }
        let original = source.namespace(1, mode);
        for name in names {
            let copied = copy.client().namespace(&name).unwrap();
            for (key, flags) in keys.iter().flat_map(|key| FLAGS.map(|flags| (key, flags))) {
                let expected = values_of(&original, key, flags);
                assert_eq!(values_of(&copied, key, flags), expected, "{name} {key:?} {flags:?}");
            }
        }
    }
    let listed = copy.cli(&["scan", "", "--ns", "siblings", "--json"]).expect_code(0);
    let listed = lines(listed.text());
    assert_eq!((listed.len(), listed.iter().filter(|it| it["hashed"] == true).count()), (36, 24));

    let csv = b"key,hashed,value\n12345678,true,hashed\n12345678,,plain\nshort,true,x\n";
    let imported = copy.cli_with_input(&["import", "-", "--format", "csv"], csv).expect_code(2);
    assert!(imported.stderr.contains("line 4: invalid hashed key"), "{}", imported.stderr);
    let found = FLAGS.map(|flags| values_of(&copy.namespace(), b"12345678", flags));
    assert_eq!(found, [[(b"hashed".to_vec(), 0)], [(b"plain".to_vec(), 0)]]);
}

#[test]
fn last_line_of_a_key_wins() {
    let dir = scratch();
    let server = setup(&dir).start();
    let line = |n: u32| format!("{{\"key\":\"k{}\",\"value\":\"{n}\"}}\n", n % 7);
    let input: String = (0..3_000).map(line).collect();
    let done = server.cli_with_input(&["import", "-"], input.as_bytes()).expect_code(0).json();
    assert_eq!(done["written"], 3_000);
    for n in 2_993..3_000u32 {
        let key = format!("k{}", n % 7);
        assert_eq!(server.cli(&["get", &key]).expect_code(0).text(), n.to_string());
    }
}

#[test]
fn unreadable_import_file_is_refused_before_any_write() {
    let dir = scratch();
    let server = setup(&dir).start();
    let file = dir.path().join("users.csv");
    let import = |bytes: &[u8]| {
        fs::write(&file, bytes).unwrap();
        server.cli(&["import", file.to_str().unwrap()])
    };
    let ran = import(b"user:1,Ada\nuser:2,Jos\xe9\n").expect_code(2);
    assert!(ran.stdout.is_empty() && ran.stderr.contains("users.csv"), "{ran:?}");
    assert!(ran.stderr.contains("line 2") && ran.stderr.contains("--encoding"), "{}", ran.stderr);
    assert!(server.cli(&["export"]).expect_code(0).stdout.is_empty());
    let summary =
        import(b"\xef\xbb\xbfkey;value\r\nuser:1;\"Ada;\r\nL\"\r\n").expect_code(0).json();
    assert_eq!(summary["written"], 1);
    assert_eq!(server.cli(&["get", "user:1"]).expect_code(0).stdout, b"Ada;\r\nL");
}

#[test]
fn output_failure_does_not_report_an_applied_change_as_failed() {
    let dir = scratch();
    let server = setup(&dir).start();
    let (address, file) = (server.client.to_string(), dir.path().join("one.jsonl"));
    fs::write(&file, "{\"key\":\"k\",\"value\":\"v\"}\n").unwrap();
    let run = |command: &str| {
        let variables = [("ANNULUS_ADDR", address.as_str()), ("FILE", file.to_str().unwrap())];
        in_shell(&format!("\"$A\" {command} >/dev/full"), &variables)
    };
    for change in [
        "import \"$FILE\"",
        "del k --json",
        "put k v --if-absent --json",
        "ns create users --n 1 --json",
        "ns set users --ttl 1h --json",
        "ns drop users --json",
        "snapshot create monday",
        "snapshot delete monday --json",
        "repair --scrub",
    ] {
        let (code, stderr) = run(change);
        assert!(code == 5 && stderr.contains("was applied, but"), "{change}: {code}: {stderr}");
    }
    // Reads and refused writes keep their usual exit codes.
    assert_eq!(run("get k").0, 2);
    assert_eq!(run("put k v --if-absent --json").0, 1);
}

#[test]
fn messages_name_the_cause() {
    let dir = scratch();
    let server = setup(&dir).start();
    let (client, peer, admin) = (server.client, server.peer, server.admin);
    for (address, cause) in [(peer, "peer port"), (admin, "admin port")] {
        let ran = annulus(["get", "k", "--addr", &address.to_string()]).expect_code(3);
        assert!(ran.stderr.contains(cause) && !ran.stderr.contains("os error"), "{}", ran.stderr);
    }
    let ran = annulus([
        "put",
        "k",
        "v",
        "--addr",
        &format!("127.0.0.1:1, {client} ,"),
        "--timeout",
        "20s",
    ]);
    let _ = ran.expect_code(0);
    let _ = annulus(["get", "k", "--addr", "http://127.0.0.1:1"]).expect_code(2);
    for name in ["ANNULUS_ADDR", "ANNULUS_NS", "ANNULUS_TIMEOUT", "ANNULUS_R"] {
        let mut variables = vec![("ANNULUS_ADDR", client.to_string())];
        variables.push((name, String::new()));
        let variables: Vec<(&str, &str)> =
            variables.iter().map(|(name, it)| (*name, it.as_str())).collect();
        let (code, stderr) = in_shell("\"$A\" get k", &variables);
        assert!(
            code == 2 && stderr.contains(name) && stderr.contains("empty"),
            "{name}: {code}: {stderr}"
        );
    }
    let (code, stderr) = in_shell("\"$A\" get k", &[("ANNULUS_TIMEOUT", "5")]);
    assert!(code == 2 && stderr.contains("ANNULUS_TIMEOUT"), "{code}: {stderr}");
    let (code, stderr) = in_shell("\"$A\" serve", &[("ANNULUS_LISTEN", "")]);
    assert!(code == 2 && stderr.contains("ANNULUS_LISTEN"), "{code}: {stderr}");
    let long = vec![b'x'; 2 << 20];
    let ran = server.cli_with_input(&["put", "k", "-"], &long).expect_code(4);
    assert!(ran.stderr.contains("1048576"), "{}", ran.stderr);
}

#[test]
fn operator_json_documents_have_their_fields() {
    let dir = scratch();
    let server = setup(&dir).start();
    let _ = server.cli(&["put", "k", "v"]).expect_code(0);
    let status = server.cli(&["status", "--json"]).expect_code(0).json();
    let node = &status["nodes"][0];
    for field in
        ["id", "address", "dc", "rack", "state", "weight", "partitions", "bytes", "disk_level"]
    {
        assert!(!node[field].is_null(), "{field} in {node}");
    }
    assert_eq!((&node["state"], &node["partitions"]), (&"up".into(), &4096.into()));
    let stats = server.cli(&["stats", "--json"]).expect_code(0).json();
    assert_eq!(stats["shards"].as_array().unwrap().len(), 2);
    assert!(stats["shards"][0]["latency_us"]["write"]["p99"].is_number(), "{stats}");
    let ring = server.cli(&["ring", "--json"]).expect_code(0).json();
    assert!(!ring["rows"].as_array().unwrap().is_empty(), "{ring}");
    let key = server.cli(&["ring", "--key", "k", "--json"]).expect_code(0).json();
    assert!(key["token"].is_string() && key["replicas"].is_array(), "{key}");
    for table in [&["status"][..], &["stats"], &["ring", "--key", "k"], &["ns", "list"]] {
        assert!(server.cli(table).expect_code(0).text().lines().count() >= 2);
    }
    let _ = server.cli(&["ns", "create", "users", "--n", "1", "--ttl", "30d"]).expect_code(0);
    let _ = server.cli(&["ns", "create", "users"]).expect_code(1);
    let _ = server.cli(&["ns", "create", "no spaces"]).expect_code(2);
    let _ = server.cli(&["ns", "set", "users", "--ttl", "60d"]).expect_code(0);
    let names = server.cli(&["ns", "list", "--json"]).expect_code(0);
    assert!(names.text().contains("users") && names.text().contains("default"));
    let _ = server.cli(&["ns", "drop", "users"]).expect_code(0);
    let _ = server.cli(&["ns", "drop", "users"]).expect_code(1);
}

#[test]
fn doctor_reports_the_host_as_one_json_document() {
    let dir = scratch();
    let data = dir.path().join("data");
    let ports = ["--listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0", "--admin-listen=off"];
    let doctor = [&["doctor", "--data-dir", data.to_str().unwrap()][..], &ports].concat();
    let ran = annulus(doctor.iter().chain(&["--json"]));
    let report = ran.json();
    assert_eq!(ran.code == 0, report["can_serve"] == true, "{ran:?}");
    assert!(!report["findings"].as_array().unwrap().is_empty());
    assert!(!data.join("shard-000").exists(), "it changes nothing");
    let ran = annulus(doctor);
    assert!(ran.text().contains("can run a node") || ran.text().contains("cannot run a node"));
}

#[test]
fn doctor_reports_plans_that_cannot_work() {
    let plan = |options: &str| {
        annulus(["doctor", "--plan", "--json"].into_iter().chain(options.split(' ')))
    };
    for (options, message) in [
        ("--data 1GB --node-memory 64MiB", "cannot start with 64MiB"),
        ("--data 100TB --node-disk 100GB", "a cluster can have at most 1024"),
        ("--node-cores 384", "at most 256 cores"),
        ("--record 2MiB --reads 10 --writes 10", "raise `value-size-max`"),
        ("--record 20MiB --reads 10 --writes 10", "at most 16MiB"),
        ("--data 500", "check their units"),
    ] {
        let ran = plan(options).expect_code(0);
        assert!(ran.stderr.contains(message), "{options}: {ran:?}");
        assert_eq!(ran.json()["warnings"].as_array().map(Vec::len), Some(1), "{options}: {ran:?}");
    }
    for option in ["record", "node-memory", "node-disk", "node-disk-reads", "node-network"] {
        let ran = plan(&format!("--{option} 0")).expect_code(2);
        assert!(ran.stderr.contains("must be greater than 0"), "{ran:?}");
    }
    assert_eq!(plan("--data 5TB").expect_code(0).stderr, "");
    let nodes = |options| plan(options).expect_code(0).json()["needs"][0]["nodes"].as_u64();
    assert!(nodes("--data 50TB --node-sector-size 4096") > nodes("--data 50TB"));
    assert!(plan("--node-sector-size 1024").expect_code(2).stderr.contains("512 or 4096"));
}

#[test]
fn inspect_shows_a_store_and_finds_a_flipped_bit() {
    let dir = scratch();
    let server = setup(&dir).start();
    let input: String = (0..4_000)
        .map(|number| format!("{{\"key\":\"k{number}\",\"value\":\"{}\"}}\n", "v".repeat(1_500)))
        .collect();
    let _ = server.cli_with_input(&["import", "-"], input.as_bytes()).expect_code(0);
    // A stop interrupts a flush, and the log keeps the records instead.
    let is_flushed = |stats: &Value| {
        stats["shards"].as_array().unwrap().iter().all(|it| it["gauges"]["tables"] != 0)
    };
    assert!((0..5_000).any(|_| is_flushed(&server.stats())), "4,000 records fill a memtable");
    let (setup, _) = server.terminate();
    let data = setup.data_dir().to_str().unwrap();
    let documents = lines(annulus(["inspect", data, "--json"]).expect_code(0).text());
    let kinds: Vec<&str> = documents.iter().filter_map(|found| found["kind"].as_str()).collect();
    for kind in ["identity", "manifest", "log", "table", "namespaces"] {
        assert!(kinds.iter().any(|found| found.starts_with(kind)), "{kind} in {kinds:?}");
    }
    let _ = annulus(["inspect", data, "--verify"]).expect_code(0);
    let records = annulus(["inspect", data, "--records", "--json"]).expect_code(0);
    assert!(records.text().contains("k3999"));
    let tables: Vec<_> = fs::read_dir(setup.data_dir().join("shard-000/table"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    let table = tables.first().expect("4,000 records fill a memtable");
    let whole = fs::read(table).unwrap();
    for at in [10, whole.len() / 2, whole.len() - 10] {
        let mut damaged = whole.clone();
        damaged[at] ^= 1;
        fs::write(table, &damaged).unwrap();
        let ran = annulus(["inspect", data, "--verify"]).expect_code(1);
        let name = table.file_name().unwrap().to_str().unwrap();
        assert!(ran.text().contains(name), "byte {at}: {}", ran.text());
    }
    fs::write(table, whole).unwrap();
    let _ = annulus(["inspect", data, "--verify"]).expect_code(0);
    let _ = annulus(["inspect", "/no/such/file"]).expect_code(2);
    let _ = annulus(["inspect", dir.path().join("nothing").to_str().unwrap()]).expect_code(2);
}

#[test]
fn snapshot_directory_can_be_served() {
    let (dir, other) = (scratch(), scratch());
    let server = setup(&dir).start();
    let input: String =
        (0..2_000).map(|n| format!("{{\"key\":\"k{n}\",\"value\":\"before {n}\"}}\n")).collect();
    let _ = server.cli_with_input(&["import", "-"], input.as_bytes()).expect_code(0);
    let row = server.cli(&["snapshot", "create", "monday", "--json"]).expect_code(0).json();
    assert_eq!(row["name"], "monday");
    let path = row["path"].as_str().unwrap().to_owned();
    let _ = server.cli(&["snapshot", "create", "monday"]).expect_code(1);
    let _ = server.cli(&["snapshot", "create", "../evil"]).expect_code(2);
    let _ = server.cli(&["put", "k7", "after"]).expect_code(0);
    let list = server.cli(&["snapshot", "list", "--json"]).expect_code(0).json();
    assert_eq!(list["snapshots"][0]["name"], "monday", "{list}");
    // Copied as for a backup; hard links would stay on the same disk.
    let copy = other.path().join("copy");
    let copied = std::process::Command::new("cp").arg("-a").arg(&path).arg(&copy).status().unwrap();
    assert!(copied.success());
    let _ = annulus(["inspect", copy.to_str().unwrap(), "--verify"]).expect_code(0);
    let old = Setup::new(&copy).start();
    assert_eq!(old.shards, 2);
    assert_eq!(old.cli(&["get", "k7"]).expect_code(0).stdout, b"before 7");
    assert_eq!(lines(old.cli(&["export"]).expect_code(0).text()).len(), 2_000);
    let _ = old.cli(&["put", "k8", "in the copy"]).expect_code(0);
    assert_eq!(server.cli(&["get", "k7"]).expect_code(0).stdout, b"after");
    assert_eq!(server.cli(&["get", "k8"]).expect_code(0).stdout, b"before 8");
    let _ = server.cli(&["snapshot", "delete", "monday"]).expect_code(0);
    let _ = server.cli(&["snapshot", "delete", "monday"]).expect_code(1);
    let server = server.kill_nine().start();
    assert_eq!(lines(server.cli(&["export"]).expect_code(0).text()).len(), 2_000);
}

#[test]
fn configuration_precedence_is_flags_environment_file() {
    let dir = scratch();
    let config = dir.path().join("annulus.toml");
    fs::write(&config, "shards = 2\nmemory = \"256MiB\"\nsegment-size = \"1MiB\"\n").unwrap();
    let setup = Setup::bare(dir.path().join("data")).with("config", config.to_str().unwrap());
    let server = setup.start();
    assert_eq!(server.shards, 2);
    let _ = server.terminate();
    fs::write(&config, "shards = 2\nmemroy = \"1GiB\"\n").unwrap();
    let ran = setup.refusal();
    assert!(ran.code == 2 && ran.stderr.contains("memroy"), "{ran:?}");
    let ran = annulus_with_input(["serve", "--config", "/no/such.toml"], b"").expect_code(2);
    assert!(ran.stderr.contains("/no/such.toml"), "{}", ran.stderr);
}

/// A page with such a key after others must still fit into a message between nodes.
#[test]
#[ignore = "slow"]
fn export_of_a_cluster_includes_keys_with_large_siblings() {
    let dir = scratch();
    let nodes = Nodes::start_with(dir.path(), 3, &[], &["--partition-bits=5"]);
    let _ = nodes.cli(1, &["ns", "create", "carts", "--mode", "siblings"]).expect_code(0);
    let carts = nodes.namespace(1, "carts");
    for key in 0..40 {
        let (count, size) = if key % 8 == 0 { (3, 900_000) } else { (1, 240_000) };
        for _ in 0..count {
            eventually("the value is written", Duration::from_secs(60), || {
                match carts.put(format!("key-{key}").as_bytes(), &vec![b'v'; size]) {
                    Err(Error::NotStarted { .. }) => false,
                    written => written.map(|_| true).unwrap(),
                }
            });
        }
    }
    let exported = nodes.cli(2, &["export", "--ns", "carts"]).expect_code(0);
    assert_eq!(exported.text().lines().count(), 35 + 5 * 3);
}
