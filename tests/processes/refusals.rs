//! When a server refuses to start, and with which message; and what it repairs automatically.
//!
//! Each refusal must name the file and leave the directory unchanged, so that restoring the correct
//! file is enough.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use annulus_net::client::{BlockingNamespace, Error, WriteOptions};
use annulus_net::wire::Status;

use crate::support::nodes::free_ports;
use crate::support::server::{CommandOutput, Setup, annulus, eventually, scratch};

const KEYS: u64 = 3_000;

fn setup(dir: &tempfile::TempDir) -> Setup {
    // Small memtables, so that there are tables as well as a log.
    let setup = Setup::new(dir.path().join("data")).with("shards", "1").with("cores", "0");
    setup.with("memtable-size", "512KiB").with("segment-size", "1MiB")
}

fn value_of(number: u64) -> Vec<u8> {
    (0..700).map(|at| (number.wrapping_mul(0x9e37_79b9) >> (at % 24)).to_le_bytes()[0]).collect()
}

fn fill(keys: &BlockingNamespace, numbers: std::ops::Range<u64>) {
    let mut pipeline = keys.pipeline(64);
    for number in numbers {
        let (key, value) = (number.to_le_bytes().to_vec(), value_of(number));
        if let Some((_, written)) = pipeline.put((), key, value, WriteOptions::default()) {
            written.unwrap();
        }
    }
    while let Some((_, written)) = pipeline.finish_one() {
        written.unwrap();
    }
}

fn check(keys: &BlockingNamespace, numbers: std::ops::Range<u64>) {
    for number in numbers {
        assert!(keys.get(&number.to_le_bytes()).unwrap() == Some(value_of(number)), "{number}");
    }
}

/// A directory with tables and a log, after a `kill -9`.
fn filled(dir: &tempfile::TempDir) -> Setup {
    let server = setup(dir).start();
    fill(&server.namespace(), 0..KEYS);
    server.kill_nine()
}

/// The same after a clean stop: the manifest names every table in it.
fn settled(dir: &tempfile::TempDir) -> Setup {
    filled(dir).start().terminate().0
}

fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found: Vec<PathBuf> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|found| found == extension))
        .collect();
    found.sort();
    found
}

fn copy_tree(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy_tree(&path, &target);
        } else {
            fs::copy(&path, &target).unwrap();
        }
    }
}

fn flip(path: &Path, at: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at] ^= 0x10;
    fs::write(path, bytes).unwrap();
}

/// Asserts that the server refused to start without a crash, and gave the reason.
fn refused(ran: &CommandOutput, words: &[&str]) {
    assert_eq!(ran.code, 4, "{ran:?}");
    assert!(ran.stdout.is_empty(), "{ran:?}");
    for word in words {
        assert!(ran.stderr.contains(word), "no {word:?} in: {}", ran.stderr);
    }
    assert!(!ran.stderr.contains("panicked"), "{}", ran.stderr);
}

fn inspect_finds_damage(data: &Path, words: &[&str]) {
    let ran = annulus(["inspect".as_ref(), data.as_os_str(), "--verify".as_ref()]).expect_code(1);
    for word in words {
        assert!(ran.text().contains(word), "no {word:?} in: {}", ran.text());
    }
}

#[test]
fn second_process_on_the_same_directory_is_refused() {
    let dir = scratch();
    let server = setup(&dir).start();
    let keys = server.namespace();
    keys.put(b"k", b"v").unwrap();
    let ran = setup(&dir).refusal();
    refused(&ran, &["data", "process"]);
    keys.put(b"k", b"w").unwrap();
    assert_eq!(keys.get(b"k").unwrap().as_deref(), Some(&b"w"[..]));
    let (setup, _) = server.terminate();
    assert!(setup.start().namespace().get(b"k").unwrap().is_some());
}

#[test]
fn wrong_shard_count_is_refused_with_the_correct_one() {
    let dir = scratch();
    let _ = setup(&dir).start().kill_nine();
    let ran = setup(&dir).with("shards", "2").refusal();
    refused(&ran, &["created with 1 shards", "--shards 1"]);
    let bare = Setup::bare(dir.path().join("data")).with("memory", "256MiB").start();
    assert_eq!(bare.shards, 1);
}

#[test]
fn foreign_directory_is_refused_and_left_untouched() {
    let dir = scratch();
    let data = dir.path().join("data");
    fs::create_dir(&data).unwrap();
    fs::write(data.join("thesis.tex"), "precious").unwrap();
    refused(&setup(&dir).refusal(), &["thesis.tex", "--data-dir"]);
    assert_eq!(fs::read_to_string(data.join("thesis.tex")).unwrap(), "precious");
    assert!(!data.join("shard-000").exists());
    fs::remove_dir_all(&data).unwrap();
    fs::write(&data, "a file").unwrap();
    refused(&setup(&dir).refusal(), &["data"]);
}

#[test]
fn invalid_configuration_is_a_usage_error() {
    let dir = scratch();
    for (option, value, word) in [
        ("shards", "0", "shards"),
        ("segment-size", "1000", "segment-size"),
        ("listen", "nowhere", "HOST:PORT"),
        ("memory", "1MiB", "memory"),
        ("durability", "sometimes", "durability"),
        ("cores", "4096", "core"),
    ] {
        let ran = setup(&dir).with(option, value).refusal();
        assert_eq!(ran.code, 2, "{ran:?}");
        assert!(ran.stderr.contains(word), "{option}={value}: {}", ran.stderr);
    }
    assert!(!dir.path().join("data/shard-000").exists());
}

/// A list of members is no secret from which certificates could follow.
#[test]
fn cluster_without_a_secret_refuses_public_addresses() {
    let dir = scratch();
    let peer = format!("127.0.0.1:{}", free_ports(1, 1));
    let founded = setup(&dir).with("peer-listen", &peer).with("join", &peer);
    let ran = founded.with("admin-listen", "0.0.0.0:0").refusal();
    assert_eq!(ran.code, 4, "{ran:?}");
    let what =
        "admin-listen: 0.0.0.0:0 is not a loopback address, and this cluster has no certificates";
    assert!(ran.stderr.contains(what), "{}", ran.stderr);
}

#[test]
fn identity_tolerates_one_damaged_copy_but_not_two() {
    let dir = scratch();
    let setup = filled(&dir);
    let path = setup.data_dir().join("shard-000/IDENTITY");
    let whole = fs::read(&path).unwrap();
    flip(&path, 16);
    inspect_finds_damage(setup.data_dir(), &["IDENTITY"]);
    let setup = setup.start().kill_nine();
    fs::write(&path, &whole).unwrap();
    flip(&path, 4096 + 16);
    check(&setup.start().namespace(), 0..100);
    fs::write(&path, &whole).unwrap();
    flip(&path, 16);
    flip(&path, 4096 + 16);
    refused(&setup.refusal(), &["IDENTITY"]);
    fs::write(&path, []).unwrap();
    refused(&setup.refusal(), &["IDENTITY"]);
    // Without it, the existing data must not be taken for a new directory.
    fs::remove_file(&path).unwrap();
    refused(&setup.refusal(), &["shard-000", "not empty"]);
    fs::write(&path, &whole).unwrap();
    check(&setup.start().namespace(), 0..KEYS);
}

#[test]
fn identity_of_another_store_is_refused() {
    let (dir, other) = (scratch(), scratch());
    let setup = settled(&dir);
    let foreign = settled(&other);
    let path = |setup: &Setup| setup.data_dir().join("shard-000/IDENTITY");
    let own = fs::read(path(&setup)).unwrap();
    fs::copy(path(&foreign), path(&setup)).unwrap();
    refused(&setup.refusal(), &["shard-000"]);
    fs::write(path(&setup), own).unwrap();
    // A table of another store, under a name that the manifest contains, is refused as well.
    let table = |setup: &Setup| files(&setup.data_dir().join("shard-000/table"), "sst")[0].clone();
    fs::copy(table(&foreign), table(&setup)).unwrap();
    check_unknown(&setup.start().namespace());
}

#[test]
fn damaged_or_missing_manifest_is_refused() {
    let dir = scratch();
    let setup = filled(&dir);
    let shard = setup.data_dir().join("shard-000");
    let manifest = fs::read_dir(&shard)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .find(|path| path.to_string_lossy().contains("MANIFEST-"))
        .unwrap();
    let whole = fs::read(&manifest).unwrap();
    // Each edit is stored twice, sector by sector: one damaged copy is repaired at the start.
    let one_of_two = dir.path().join("one-of-two");
    copy_tree(setup.data_dir(), &one_of_two);
    flip(&one_of_two.join("shard-000").join(manifest.file_name().unwrap()), 100);
    let repaired = Setup::bare(&one_of_two).with("memory", "256MiB").start();
    check(&repaired.namespace(), 0..KEYS);
    drop(repaired);
    for at in (0..whole.len()).step_by(512) {
        flip(&manifest, at + 100);
    }
    inspect_finds_damage(setup.data_dir(), &["MANIFEST-"]);
    refused(&setup.refusal(), &["MANIFEST-"]);
    fs::write(&manifest, []).unwrap();
    refused(&setup.refusal(), &["MANIFEST-"]);
    fs::remove_file(&manifest).unwrap();
    refused(&setup.refusal(), &["the manifest is missing"]);
    fs::write(&manifest, &whole).unwrap();
    check(&setup.start().namespace(), 0..KEYS);
}

#[test]
fn missing_table_is_refused_and_truncated_one_quarantined() {
    let dir = scratch();
    let setup = settled(&dir);
    let last_table = || files(&setup.data_dir().join("shard-000/table"), "sst").pop().unwrap();
    let table = last_table();
    let name = table.file_name().unwrap().to_str().unwrap();
    let whole = fs::read(&table).unwrap();
    fs::remove_file(&table).unwrap();
    refused(&setup.refusal(), &[name]);
    fs::write(&table, &whole).unwrap();
    let server = setup.start();
    check(&server.namespace(), 0..KEYS);
    let _ = server.terminate();
    // It may have been compacted into another table meanwhile.
    let table = last_table();
    let whole = fs::read(&table).unwrap();
    fs::write(&table, &whole[..whole.len() / 2]).unwrap();
    check_unknown(&setup.start().namespace());
}

/// The keys of a quarantined table are unknown, which is not absent; the others are present.
fn check_unknown(keys: &BlockingNamespace) {
    let unknown = (0..KEYS).filter(|number| match keys.get(&number.to_le_bytes()) {
        Ok(found) => {
            assert!(found == Some(value_of(*number)), "{number}");
            false
        }
        Err(Error::Refused { status: Status::CORRUPT, .. }) => true,
        Err(error) => panic!("{error}"),
    });
    assert!(unknown.count() > 0);
}

#[test]
fn damaged_block_is_unknown_and_the_rest_is_served() {
    let dir = scratch();
    let setup = filled(&dir);
    // Records in the log are also in memory after a start: flush everything to tables first.
    let server = setup.start();
    fill(&server.namespace(), KEYS..2 * KEYS);
    let (setup, _) = server.terminate();
    let largest = files(&setup.data_dir().join("shard-000/table"), "sst")
        .into_iter()
        .max_by_key(|path| fs::metadata(path).unwrap().len())
        .unwrap();
    flip(&largest, 9_000);
    inspect_finds_damage(setup.data_dir(), &[".sst"]);
    let server = setup.start();
    let keys = server.namespace();
    let mut unknown = 0;
    for number in 0..2 * KEYS {
        match keys.get(&number.to_le_bytes()) {
            Ok(found) => assert!(found == Some(value_of(number)), "{number}: wrong or absent"),
            Err(Error::Refused { status: Status::CORRUPT, message, .. }) => {
                assert!(message.len() > 10, "{message}");
                unknown += 1;
            }
            Err(error) => panic!("{number}: {error}"),
        }
    }
    assert!((1..200).contains(&unknown), "{unknown} unknown");
    let is_unknown = |number: &u64| keys.get(&number.to_le_bytes()).is_err();
    let refused = keys.put(&(0..2 * KEYS).find(is_unknown).unwrap().to_le_bytes(), b"new");
    let Err(Error::Refused { status: Status::CORRUPT, message, .. }) = &refused else {
        panic!("{refused:?}")
    };
    assert!(message.contains("annulus recover --force"), "{message}");
    eventually("the loss is accepted", Duration::from_secs(120), || {
        server.cli(&["recover", "--force", "--yes"]).code == 0
            && (0..2 * KEYS).find(is_unknown).is_none()
    });
    fill(&keys, 0..2 * KEYS);
    check(&keys, 0..2 * KEYS);
}

#[test]
fn backup_of_damaged_data_fails_and_keeps_the_last_intact_backup() {
    let dir = scratch();
    let server = settled(&dir).start();
    let target = dir.path().join("target");
    let target = target.to_str().unwrap();
    let intact = server.cli(&["backup", target, "--json"]).expect_code(0).json();
    fill(&server.namespace(), 0..KEYS);
    let _ = server.cli(&["compact"]).expect_code(0);
    let (setup, _) = server.terminate();
    let tables = files(&setup.data_dir().join("shard-000/table"), "sst").into_iter();
    flip(&tables.max_by_key(|path| fs::metadata(path).unwrap().len()).unwrap(), 9_000);

    let server = setup.start();
    let _ = server.cli(&["repair", "--scrub"]).expect_code(0);
    let is_reported = |_| server.cli(&["status"]).text().contains("damaged data");
    assert!((0..2_000).any(is_reported));
    let backup = server.cli(&["backup", target, "--keep", "1ms", "--json"]).expect_code(4);
    assert_eq!(backup.json()["damaged_namespaces"], serde_json::json!(["default"]));
    let verified = annulus(["backup", "verify", target, "--json"]).expect_code(1);
    assert_eq!(verified.json()["damaged_namespaces"], serde_json::json!(["default"]));
    assert_eq!(verified.json()["wrong"], serde_json::json!([]));
    assert!(verified.stderr.contains("may lack writes to `default`"), "{verified:?}");
    let intact = intact["name"].as_str().unwrap();
    let _ = annulus(["backup", "verify", target, "--backup", intact]).expect_code(0);
    assert!(annulus(["backup", "list", target]).text().contains("default (damaged)"));

    // The restarted node does not know the damaged block.
    let server = server.terminate().0.start();
    for _ in 0..2 {
        let backup = server.cli(&["backup", target, "--keep", "1ms"]);
        assert!(backup.stderr.contains(&format!("after the backup {intact}")), "{backup:?}");
    }
    let _ = annulus(["backup", "verify", target, "--backup", intact]).expect_code(0);
    let _ = annulus(["backup", "delete", target, "--backup", intact, "--yes"]).expect_code(0);
    let _ = server.cli(&["backup", target, "--keep", "1ms"]);
    let listed = annulus(["backup", "list", target, "--json"]).expect_code(0).json();
    assert_eq!(listed["backups"].as_array().unwrap().len(), 1, "{listed}");
}

#[test]
fn single_node_scrubs_on_demand_and_reports_the_result() {
    let dir = scratch();
    let setup = settled(&dir);
    let largest = files(&setup.data_dir().join("shard-000/table"), "sst")
        .into_iter()
        .max_by_key(|path| fs::metadata(path).unwrap().len())
        .unwrap();
    flip(&largest, 9_000);
    let server = setup.start();
    let address = server.client.to_string();
    let repair = |option: &str| annulus(["repair", option, "--json", "--addr", address.as_str()]);
    let before = repair("--status").expect_code(0).json();
    assert_eq!((&before["scrub_damaged"], &before["damaged"]), (&0.into(), &0.into()));
    let _ = repair("--scrub").expect_code(0);
    // Each request needs a new process, and the data is small.
    let found = (0..2_000).map(|_| repair("--status")).find(|ran| ran.code == 1);
    let status = found.expect("it is found").json();
    // The block's tokens belong to many partitions.
    assert!(status["scrub_damaged"] == 1 && status["damaged"].as_u64() > Some(0), "{status}");
    let done = (0..2_000).map(|_| repair("--status").json()).find(|it| it["scrub_bytes_left"] == 0);
    assert!(done.expect("it ends")["read_bytes"].as_u64().unwrap() > 100_000);
    let name = largest.file_name().unwrap().to_str().unwrap();
    let output = server.await_log("scrubbing found");
    assert!(output.contains(name) && output.contains("offset"), "{output}");
    let table = annulus(["repair", "--status", "--addr", address.as_str()]).expect_code(1);
    assert!(table.text().contains("damage found"), "{}", table.text());
}

/// A filled store whose server was killed, and the first segment of its log.
fn killed(dir: &tempfile::TempDir) -> (Setup, PathBuf) {
    let setup = setup(dir).with("memtable-size", "8MiB");
    let server = setup.start();
    fill(&server.namespace(), 0..KEYS);
    let setup = server.kill_nine();
    let first = files(&setup.data_dir().join("shard-000/log"), "log").swap_remove(0);
    (setup, first)
}

#[test]
fn damaged_log_is_refused_if_acked_writes_would_be_lost() {
    let dir = scratch();
    let (setup, first) = killed(&dir);
    let first = &first;
    let whole = fs::read(first).unwrap();
    flip(first, 64 << 10);
    inspect_finds_damage(setup.data_dir(), &[".log"]);
    let name = first.file_name().unwrap().to_str().unwrap();
    refused(&setup.refusal(), &[name, "offset"]);
    fs::write(first, &whole).unwrap();
    fs::remove_file(first).unwrap();
    refused(&setup.refusal(), &["log"]);
    fs::write(first, &whole).unwrap();
    check(&setup.start().namespace(), 0..KEYS);
}

#[test]
fn accept_loss_keeps_the_readable_part_of_a_damaged_log() {
    let dir = scratch();
    let (setup, first) = killed(&dir);
    let first = &first;
    flip(first, 64 << 10);
    let damaged = fs::read(first).unwrap();
    let name = first.file_name().unwrap().to_str().unwrap();
    let refusal = setup.refusal();
    refused(&refusal, &[name, "offset", "possibly lost: records", "bytes", "--accept-loss"]);
    let server = setup.clone().accepting_loss().start();
    let keys = server.namespace();
    let count = |keys: &BlockingNamespace| {
        let found = (0..KEYS).filter(|number| match keys.get(&number.to_le_bytes()).unwrap() {
            Some(value) => {
                assert!(value == value_of(*number), "{number}");
                true
            }
            None => false,
        });
        found.count() as u64
    };
    let kept = count(&keys);
    let stats = server.stats();
    let number = |name: &str| stats["counters"][name].as_u64().unwrap();
    assert_eq!((number("log_losses"), number("log_records_lost")), (1, KEYS - kept));
    assert!((KEYS - 200..KEYS).contains(&kept), "{kept} kept");
    let output = server.await_log("discarding a damaged part");
    assert!(output.contains(name), "{output}");
    let aside = setup.data_dir().join(format!("shard-000/log/{name}.damaged"));
    assert!(fs::read(&aside).unwrap() == damaged, "the damaged bytes are kept");
    // No later start needs the flag, even after a kill.
    let _ = server.kill_nine();
    let server = setup.start();
    assert_eq!(count(&server.namespace()), kept);
    fill(&server.namespace(), 0..KEYS);
    check(&server.namespace(), 0..KEYS);
    let _ = server.terminate();
    check(&setup.start().namespace(), 0..KEYS);
    assert!(fs::read(&aside).unwrap() == damaged, "the damaged bytes are kept");
}

#[test]
fn missing_namespaces_file_is_not_recreated_over_data() {
    let dir = scratch();
    let setup = filled(&dir);
    let path = setup.data_dir().join("NAMESPACES");
    let whole = fs::read(&path).unwrap();
    flip(&path, 20);
    refused(&setup.refusal(), &["NAMESPACES"]);
    fs::remove_file(&path).unwrap();
    refused(&setup.refusal(), &["NAMESPACES"]);
    fs::write(&path, whole).unwrap();
    check(&setup.start().namespace(), 0..KEYS);
}
