//! `annulus import` of files: rows that overwrite each other, fatal warnings, columns of items, and checkpoints.

use std::fs;
use std::io::Read as _;
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::server::{Server, Setup, binary, eventually, plain_command, scratch};

fn start(dir: &TempDir) -> Server {
    Setup::new(dir.path().join("data")).with("shards", "1").start()
}

fn file(dir: &TempDir, name: &str, text: &str) -> String {
    fs::write(dir.path().join(name), text).unwrap();
    dir.path().join(name).display().to_string()
}

fn count(server: &Server, namespace: &str) -> usize {
    server.cli(&["export", "--ns", namespace]).expect_code(0).text().lines().count()
}

#[test]
fn overwritten_rows_are_reported_and_warnings_can_be_fatal() {
    let dir = scratch();
    let server = start(&dir);
    let text = "u1,Ada\nu2,Bob\nu1,Cy\n";
    let repeated = file(&dir, "a.csv", text);
    for (path, warning) in [
        (&repeated, "line 1 by line 3"),
        (&file(&dir, "b.tsv", "key\tvalue\nu1\tAda\n"), "--header yes"),
        (&file(&dir, "c.csv", "u1,1\nu2,2\nTotal:,3\n"), "spreadsheet total"),
        (&file(&dir, "e.csv", "u1,1\nu2,2\nu3,\"a, \\\"b\\\"\"\n"), "--format cqlsh"),
    ] {
        let ran = server.cli(&["import", path, "--fail-on-warning"]).expect_code(2);
        assert!(ran.stderr.contains(warning) && count(&server, "default") == 0, "{ran:?}");
    }
    let ran = server.cli(&["import", &repeated]).expect_code(0);
    assert_eq!((&ran.json()["written"], &ran.json()["overwritten"]), (&json!(3), &json!(1)));
    assert!(ran.stderr.contains(ran.json()["warnings"][0].as_str().unwrap()), "{ran:?}");
    let piped = ["import", "-", "--format", "csv", "--fail-on-warning"];
    assert_eq!(server.cli_with_input(&piped, text.as_bytes()).expect_code(2).json()["written"], 3);

    let _ = server.cli(&["ns", "create", "carts", "--mode", "siblings"]).expect_code(0);
    let _ = server.cli(&["import", &repeated, "--ns", "carts", "--fail-on-warning"]).expect_code(0);
    let _ = server.cli(&["ns", "create", "chat", "--items"]).expect_code(0);
    let items = file(&dir, "d.tsv", "room\t1\thi\nroom\t2\tho\n");
    let ran = server.cli(&["import", &items, "--ns", "chat"]).expect_code(0);
    assert_eq!(ran.json()["overwritten"], 0);
    assert_eq!(server.cli(&["range", "room", "--ns", "chat"]).text(), "1\thi\n2\tho\n");
}

#[test]
fn resemblance_to_another_format_is_reported_but_not_fatal() {
    let dir = scratch();
    let server = start(&dir);
    for (name, text, key, value) in [
        ("a.jsonl", r#"{"key":"s:1","value":"eyJ1c2VyIjoxfQ=="}"#, "s:1", "eyJ1c2VyIjoxfQ=="),
        ("b.jsonl", r#"{"key":"aGVsbG8=","value":"d29ybGQ="}"#, "aGVsbG8=", "d29ybGQ="),
        ("c.csv", "key,value\nhome,\\\\nas\n", "home", r"\\nas"),
    ] {
        let import = ["import", &file(&dir, name, text), "--fail-on-warning"];
        let stderr = server.cli(&import).expect_code(0).stderr;
        assert_eq!(stderr.matches("warning: ").count(), 1, "{stderr}");
        assert_eq!(server.cli(&["get", key]).text(), value);
    }
}

#[test]
fn etcd_and_consul_exports_are_decoded() {
    let dir = scratch();
    let server = start(&dir);
    let etcd = r#"{"kvs":[{"key":"YQ==","value":"Yg=="},{"key":"Yw==","lease":7}],"count":2}"#;
    let consul = r#"[{"key":"a","flags":0,"value":"Yg=="},{"key":"c","flags":7,"value":""}]"#;
    for (format, text) in [("etcd", etcd), ("consul", consul)] {
        let _ = server.cli(&["ns", "create", format, "--mode", "linearizable"]).expect_code(0);
        let path = file(&dir, "export.json", text);
        let import = ["import", &path, "--ns", format, "--format", format, "--fail-on-warning"];
        let ran = server.cli(&import[..4]).expect_code(2);
        assert!(ran.stderr.contains(&format!("use --format {format}")), "{ran:?}");
        let ran = server.cli(&import).expect_code(2);
        assert!(ran.stderr.contains("such as `c`") && count(&server, format) == 0, "{ran:?}");
        assert_eq!(server.cli(&import[..6]).expect_code(0).json()["written"], 2);
        assert_eq!(server.cli(&["get", "a", "--ns", format]).text(), "b");

        fs::write(&path, &text[..50]).unwrap();
        let ran = server.cli(&import[..6]).expect_code(2);
        assert!(ran.stderr.contains("entry 2: the export is cut off"), "{ran:?}");
    }
}

#[test]
fn export_fails_if_its_namespace_is_truncated_meanwhile() {
    let dir = scratch();
    let server = start(&dir);
    // The value is larger than a pipe, so the export cannot end before its output is read.
    server.namespace().put(b"k", &vec![b'v'; 1_000_000]).unwrap();
    let mut export = plain_command(binary());
    export.args(["export", "--addr", &server.client.to_string()]);
    let mut export = export.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    export.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let _ = server.cli(&["ns", "truncate", "default"]).expect_code(0);
    let ended = export.wait_with_output().unwrap();
    assert_eq!(ended.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&ended.stderr).contains("was truncated"));
}

#[test]
fn killed_import_continues_from_its_checkpoint() {
    let dir = scratch();
    let server = start(&dir);
    let rows = file(&dir, "a.csv", &String::from_iter((0..600).map(|it| format!("k{it},{it}\n"))));
    let checkpoint = dir.path().join("progress");
    let arguments = ["import", &rows, "--ns", "a", "--checkpoint", checkpoint.to_str().unwrap()];
    let interrupt = || {
        let mut import = plain_command(binary());
        import.args(arguments).args(["--rate", "5", "--addr", &server.client.to_string()]);
        let mut import = import.stdout(Stdio::null()).spawn().unwrap();
        eventually("the import saves its progress", Duration::from_secs(60), || {
            let saved = serde_json::from_slice::<Value>(&fs::read(&checkpoint).unwrap_or_default());
            saved.is_ok_and(|saved| saved["position"]["records"] != 0)
        });
        import.kill().unwrap();
        import.wait().unwrap();
    };
    let _ = server.cli(&["ns", "create", "a"]).expect_code(0);
    interrupt();
    let summary = server.cli(&arguments).expect_code(0).json();
    let [written, resumed] = ["written", "resumed"].map(|name| summary[name].as_u64().unwrap());
    assert!(resumed > 0 && written + resumed == 600, "{summary}");
    assert_eq!((count(&server, "a"), checkpoint.exists()), (600, false));

    interrupt();
    let data = server.client().namespace("a").unwrap();
    (0..600).for_each(|it| _ = data.delete(format!("k{it}").as_bytes()).unwrap());
    assert!(server.cli(&arguments).expect_code(2).stderr.contains("no longer exists"));
    let _ = server.cli(&["ns", "truncate", "a"]).expect_code(0);
    assert!(server.cli(&arguments).expect_code(2).stderr.contains("truncated"));

    // The skipped keys may have expired.
    fs::remove_file(&checkpoint).unwrap();
    let _ = server.cli(&["ns", "set", "a", "--ttl", "1ms"]).expect_code(0);
    interrupt();
    assert_ne!(server.cli(&arguments).expect_code(0).json()["resumed"], 0);
}

#[test]
fn import_if_absent_adds_missing_keys_with_their_expiry_and_changes_no_others() {
    let dir = scratch();
    let server = start(&dir);
    let lines = [
        json!({ "key": "changed", "value": "old" }),
        json!({ "key": "changed", "value": "old sibling" }),
        json!({ "key": "kept", "deleted": true }),
        json!({ "key": "deleted", "value": "old", "expires_at": "2099-01-31T12:00:00Z" }),
        json!({ "key": "twice", "value": "first", "ttl": "0s" }),
        json!({ "key": "twice", "value": "second", "ttl": "0s" }),
    ];
    // More keys than the pipeline holds.
    let more = (0..1_000).map(|it| json!({ "key": format!("k{it}"), "value": "v" }));
    let text = String::from_iter(lines.into_iter().chain(more).map(|it| format!("{it}\n")));
    let path = file(&dir, "a.jsonl", &text);
    for (mode, twice) in
        [("lww", &["first"][..]), ("linearizable", &["first"]), ("siblings", &["first", "second"])]
    {
        let run = |line: &[&str]| server.cli(&[line, &["--ns", mode]].concat());
        let _ = server.cli(&["ns", "create", mode, "--mode", mode, "--ttl", "1d"]).expect_code(0);
        for key in ["changed", "kept", "deleted"] {
            let _ = run(&["put", key, "new"]).expect_code(0);
        }
        let _ = run(&["del", "deleted"]).expect_code(0);
        let import = || {
            let ran = run(&["import", &path, "--if-absent"]).expect_code(0);
            assert_eq!(ran.stderr.contains("only the first row"), mode != "siblings", "{ran:?}");
            ["written", "existing", "overwritten"].map(|it| ran.json()[it].as_u64().unwrap())
        };
        let written = 1_001 + twice.len() as u64;
        assert_eq!(import(), [written, 1_006 - written, 0], "{mode}");
        assert_eq!(import(), [0, 1_006, 0], "{mode}");

        let values = |key, field: &str| {
            let read = run(&["get", key, "--json"]).json();
            let mut found = Vec::from_iter(
                read["values"].as_array().unwrap().iter().map(|it| it[field].clone()),
            );
            found.sort_by_key(Value::to_string);
            found
        };
        assert_eq!([values("changed", "value"), values("kept", "value")], [["new"], ["new"]]);
        assert_eq!(values("deleted", "expires_at"), ["2099-01-31T12:00:00.000Z"]);
        assert_eq!(values("twice", "value"), twice);
        assert!(values("twice", "expires_at").iter().all(Value::is_null));
        let several = run(&["get", "twice", "--json"]);
        assert!(!several.stderr.contains("--json"), "{several:?}");
    }
}
