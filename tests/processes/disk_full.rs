//! A disk that fills up and gets space again: writes are refused before they start, reads and
//! deletes continue, and no restart is needed.
//!
//! The disk is a small tmpfs in the server's own mount namespace, so that nothing of it is left
//! behind, whatever happens to the test. tmpfs has no direct I/O; the server logs that and continues.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use annulus_net::client::{BlockingNamespace, Error, WriteOptions};
use annulus_net::wire::{Class, Status};

use crate::support::nodes::free_ports;
use crate::support::schedule;
use crate::support::server::{Server, Setup, annulus, eventually, scratch};

const SCRIPT: &str = "mount -t tmpfs -o size=192m tmpfs \"$0\" && exec \"$@\"";

/// The path of a file on the server's disk from outside its mount namespace.
pub(crate) fn seen_from_here(server: &Server, name: &str) -> PathBuf {
    let inside = server.setup().data_dir().parent().expect("the mount point").join(name);
    PathBuf::from(format!("/proc/{}/root{}", server.pid(), inside.display()))
}

fn put(keys: &BlockingNamespace, number: u64, size: usize) -> Result<(), Error> {
    let byte = number.to_le_bytes()[0];
    let options = WriteOptions { timeout: Some(Duration::from_secs(5)), ..WriteOptions::default() };
    keys.put_with(&number.to_le_bytes(), &vec![byte; size], &options).map(drop)
}

/// A server of one shard with its data on a separate file system, mounted below `dir`.
pub(crate) fn on_a_small_disk(dir: &Path) -> Setup {
    let mount = dir.join("mount");
    std::fs::create_dir(&mount).expect("a fresh directory");
    let mount = mount.to_str().expect("a plain path");
    Setup::new(PathBuf::from(mount).join("data"))
        .under(&["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", SCRIPT, mount])
        .with("shards", "1")
        .with("cores", "0")
        .with("segment-size", "1MiB")
        .with("memtable-size", "512KiB")
        .with("disk-reserve", "4MiB")
}

#[test]
#[ignore = "needs user namespaces"]
fn full_disk_refuses_new_data_serves_the_rest_and_recovers() {
    let dir = scratch();
    let server = on_a_small_disk(dir.path()).start();
    let keys = server.namespace();
    for number in 0..200 {
        put(&keys, number, 4096).unwrap();
    }
    // Other files fill the disk until less than four times the reserve is free.
    let fill = |bytes: usize, name: &str| {
        let mut file = File::create(seen_from_here(&server, name)).unwrap();
        let piece = vec![7; 1 << 20];
        let mut left = bytes;
        while left > 0 && file.write_all(&piece[..left.min(piece.len())]).is_ok() {
            left -= left.min(piece.len());
        }
    };
    // The server's own figure can be from before its latest files, which would leave less than the reserve.
    let df = Command::new("stat")
        .args(["-f", "-c", "%a %S"])
        .arg(seen_from_here(&server, "data"))
        .output()
        .unwrap();
    let before: usize = String::from_utf8(df.stdout)
        .unwrap()
        .split_whitespace()
        .map(|it| it.parse::<usize>().unwrap())
        .product();
    fill(before - (9 << 20), "somebody-elses");
    let (mut refused, mut requested) = (None, 1_000);
    eventually("new data is refused", Duration::from_secs(20), || {
        requested += 1;
        refused = put(&keys, requested, 4096).err();
        refused.is_some()
    });
    let Some(Error::NotStarted { status, message, .. }) = refused else { panic!("{refused:?}") };
    assert_eq!((status, status.class()), (Status::FULL, Class::NotStarted), "{message}");
    assert!(message.contains("free"), "{message}");
    eventually("the node reports the full disk, and is ready", Duration::from_secs(10), || {
        let get = |path: &str| {
            server.http(&format!(
                "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
            ))
        };
        get("/health").1.contains("disk_full") && get("/ready").0 == 200
    });
    // Refused writes are absent, earlier ones are present, and deletes were applied.
    for number in 0..200u64 {
        let value = keys.get(&number.to_le_bytes()).unwrap();
        assert_eq!(value.map(|value| value.len()), Some(4096), "{number}");
    }
    for number in 0..50u64 {
        keys.delete(&number.to_le_bytes()).unwrap();
        assert_eq!(keys.get(&number.to_le_bytes()).unwrap(), None);
    }
    let _ = server.cli(&["put", "k", "v"]).expect_code(4);
    let (status, health) =
        server.http("GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    assert!(health.contains("\"disk_level\""), "{status} {health}");
    // With the disk completely full, reads continue and writes fail as not started.
    fill(usize::MAX, "to-the-last-byte");
    for number in 300..340 {
        if let Err(error) = put(&keys, number, 4096) {
            assert_eq!(error.class(), Class::NotStarted, "{error}");
        }
    }
    assert!(keys.get(&100u64.to_le_bytes()).unwrap().is_some());
    for number in 50..70u64 {
        eventually("a delete has room", Duration::from_secs(10), || {
            keys.delete(&number.to_le_bytes()).is_ok()
        });
    }
    let message = "full: new data is refused";
    let logged = server.await_log(message).matches(message).count();
    assert!((1..=4).contains(&logged), "{logged} lines for so few changes: {}", server.stderr());
    // Space returns, and normal operation resumes.
    std::fs::remove_file(seen_from_here(&server, "to-the-last-byte")).unwrap();
    std::fs::remove_file(seen_from_here(&server, "somebody-elses")).unwrap();
    eventually("writes are accepted again", Duration::from_secs(20), || {
        put(&keys, 20_000, 4096).is_ok()
    });
    for number in 20_001..20_400 {
        put(&keys, number, 4096).unwrap();
    }
    for number in 70..200u64 {
        assert!(keys.get(&number.to_le_bytes()).unwrap().is_some(), "{number}");
    }
    assert!(keys.get(&requested.to_le_bytes()).unwrap().is_none(), "what was refused is there");
    let _ = server.terminate();
}

/// A program that goes on writing, such as a runaway log, takes the space of the ballast as well.
#[test]
#[ignore = "needs user namespaces"]
fn node_starts_and_serves_reads_with_no_free_space() {
    let dir = scratch();
    let mount = dir.path().to_str().unwrap();
    // Keeps the file system between the starts, until its input is closed.
    let mut holder = Command::new("unshare")
        .args(["--user", "--map-root-user", "--mount", "sh", "-c", SCRIPT, mount])
        .args(["sh", "-c", "echo && exec cat"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    holder.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let pid = holder.id().to_string();
    let disk = PathBuf::from(format!("/proc/{pid}/root{mount}"));
    let mut server = Setup::new(dir.path().join("data"))
        .under(&["nsenter", "--target", &pid, "--user", "--mount", "--preserve-credentials"])
        .with("shards", "1")
        .with("disk-reserve", "4MiB")
        .with("peer-listen", &format!("127.0.0.1:{}", free_ports(1, 1)))
        .start();
    put(&server.namespace(), 1, 100).unwrap();
    let mut other = File::create(disk.join("other")).unwrap();
    for is_killed in [false, true, false] {
        let setup = if is_killed { server.kill_nine() } else { server.terminate().0 };
        for name in ["BALLAST", "WARM"] {
            let _ = std::fs::remove_file(disk.join("data/shard-000").join(name));
        }
        let full = io::copy(&mut io::repeat(7), &mut other).unwrap_err();
        assert_eq!(full.kind(), io::ErrorKind::StorageFull);
        server = setup.start();
        assert_eq!(server.namespace().get(&1u64.to_le_bytes()).unwrap(), Some(vec![1; 100]));
    }
    other.set_len(0).unwrap();
    let keys = server.namespace();
    eventually("writes are accepted again", Duration::from_secs(30), || put(&keys, 2, 100).is_ok());
    let _ = server.terminate();
    holder.wait().unwrap();
}

#[test]
#[ignore = "needs user namespaces"]
fn node_without_a_free_byte_is_left_out_by_backups_and_by_clients() {
    let (dir, timeout) = (scratch(), Duration::from_secs(60));
    let first = Setup::new(dir.path().join("1")).with("partition-bits", "4").start();
    let address = first.client.to_string();
    let _second = Setup::new(dir.path().join("2")).with("join", &address).start();
    let full = on_a_small_disk(dir.path()).with("join", &address).start();
    let _ = first.cli(&["status", "--wait"]).expect_code(0);
    eventually("all replicas have a write to flush", timeout, || {
        first.cli(&["put", "k", "v", "--w", "all"]).code == 0
    });
    // Without the ballast, a flush that fails frees no space.
    std::fs::remove_file(seen_from_here(&full, "data/shard-000/BALLAST")).unwrap();
    // Without the spare files, the node cannot store metadata.
    std::fs::remove_dir_all(seen_from_here(&full, "data/spare")).unwrap();
    let mut other = File::create(seen_from_here(&full, "other")).unwrap();
    eventually("the disk is full", timeout, || {
        let error = io::copy(&mut io::repeat(7), &mut other).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        first.status()["nodes"][2]["disk_level"] == "reserve"
    });

    let target = dir.path().join("backups");
    std::fs::create_dir(&target).unwrap();
    let target = target.to_str().unwrap();
    let _ = first.cli(&["backup", target]).expect_code(0);
    let _ = annulus(["backup", "verify", target]).expect_code(0);

    // It would otherwise report that the new namespace does not exist.
    schedule::release_slot();
    let mut names = (0..).map(|number| format!("new{number}"));
    let mut name = String::new();
    eventually("the node reports outdated metadata", timeout, || {
        io::copy(&mut io::repeat(7), &mut other).unwrap_err();
        name = names.next().unwrap();
        let _ = first.cli(&["ns", "create", &name]);
        full.http("GET /ready HTTP/1.0\r\n\r\n").1.contains("cannot store the cluster's metadata")
    });
    eventually("the namespace exists", timeout, || {
        let _ = first.cli(&["ns", "create", &name]);
        first.cli(&["put", "k", "v", "--ns", &name]).code == 0
    });
    let read = full.cli(&["get", "k", "--ns", &name]);
    assert!(read.code == 3 || read.text().contains('v'), "{read:?}");
    other.set_len(0).unwrap();
    eventually("it serves again", timeout, || full.cli(&["get", "k", "--ns", &name]).code == 0);
}

/// The data itself fills the disk, down to the reserve and no further.
#[test]
#[ignore = "needs user namespaces"]
fn writes_stop_above_the_reserve_and_overwrites_leave_space() {
    let dir = scratch();
    let server =
        on_a_small_disk(dir.path()).with("table-size", "2MiB").with("compression", "none").start();
    let keys = server.namespace();
    let mut pipeline = keys.pipeline(32);
    let (mut written, mut full) = (Vec::new(), 0u64);
    let mut note = |finished: Option<(u64, Result<_, Error>)>| match finished {
        None => 0,
        Some((number, Ok(_))) => {
            written.push(number);
            0
        }
        Some((_, Err(Error::NotStarted { status: Status::FULL, .. }))) => 1,
        // A write that is throttled may reach its deadline before it started.
        Some((_, Err(error))) if error.class() == Class::NotStarted => 0,
        Some((number, Err(error))) => panic!("{number}: {error}"),
    };
    for number in 0..20_000u64 {
        let value = vec![number.to_le_bytes()[0]; 16 << 10];
        let options = WriteOptions { timeout: Some(Duration::from_secs(20)), ..Default::default() };
        full += note(pipeline.put(number, number.to_le_bytes().to_vec(), value, options));
        if full > 40 {
            break;
        }
    }
    while let Some(finished) = pipeline.finish_one() {
        full += note(Some(finished));
    }
    assert!(full > 40, "{full} refused, {} written", written.len());
    let (numbers, written) = (written.clone(), written.len());
    assert!(written > 4_000, "{written} values of 16 KiB on a disk of 192 MiB");
    let gauge = |name: &str| server.stats()["shards"][0]["gauges"][name].as_u64().unwrap();
    assert!(gauge("memtable_bytes") < 3 << 20, "memtables hold {}", gauge("memtable_bytes"));
    for number in numbers.iter().step_by(97) {
        assert!(keys.get(&number.to_le_bytes()).unwrap().is_some(), "{number} of {written}");
    }
    // Deletes free space without intervention. While compaction uses the reserve, even they wait.
    for number in &numbers {
        eventually("a delete is accepted", Duration::from_secs(20), || {
            match keys.delete(&number.to_le_bytes()) {
                Ok(_) => true,
                Err(error) if error.class() == Class::NotStarted => false,
                Err(error) => panic!("{number}: {error}"),
            }
        });
    }
    eventually("compaction makes room", Duration::from_secs(60), || put(&keys, 1, 4096).is_ok());
    let _ = server.terminate();
}
