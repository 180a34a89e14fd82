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
