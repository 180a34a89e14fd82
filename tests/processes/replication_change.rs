//! Changes the number of replicas of one namespace while the others keep theirs.

use std::time::Duration;

use crate::support::server::{Server, Setup, eventually, scratch};

const PATIENCE: Duration = Duration::from_secs(120);

#[track_caller]
fn run(server: &Server, line: &str, code: i32) -> String {
    let output = server.cli(&line.split(' ').collect::<Vec<_>>()).expect_code(code);
    format!("{}{}", output.text(), output.stderr)
}

#[test]
fn one_namespace_changes_its_replicas_while_it_is_written() {
    let dir = scratch();
    let setup =
        |name| Setup::new(dir.path().join(name)).with("shards", "1").with("partition-bits", "6");
    let first = setup("first").start();
    let _second = setup("second").with("join", &first.client.to_string()).start();
    eventually("the node has joined", PATIENCE, || first.is_settled(2));
    run(&first, "ns create a --separate", 0);
    run(&first, "ns create b", 0);
    let replica_count = |name| {
        let ring = first.cli(&["ring", "--key", "k", "--ns", name, "--json"]).expect_code(0).json();
        ring["replicas"].as_array().unwrap().len()
    };
    let (namespace, mut written) = (first.client().namespace("a").unwrap(), Vec::new());
    let mut keys = (0u32..).map(u32::to_le_bytes);
    for n in [1, 2] {
        let mut write =
            || written.extend(keys.by_ref().take(20).filter(|key| namespace.put(key, key).is_ok()));
        write();
        run(&first, &format!("ns set a --n {n}"), 0);
        eventually("the partitions have moved", PATIENCE, || {
            write();
            first.is_settled(2)
        });
        assert_eq!(["a", "b", "default"].map(replica_count), [n, 2, 2]);
    }
    assert!(!written.is_empty());
    for key in written {
        let mut read = None;
        eventually("the key is read", PATIENCE, || namespace.get(&key).map(|it| read = it).is_ok());
        assert_eq!(read, Some(key.to_vec()));
    }
}

#[test]
fn ordinary_namespaces_leave_room_for_seven_placements_and_separate_ones_stay_alone() {
    let dir = scratch();
    let start = |name| {
        Setup::new(dir.path().join(name)).with("shards", "1").with("partition-bits", "6").start()
    };
    let server = start("data");
    for name in ["a", "b", "c", "d", "e", "f"] {
        run(&server, &format!("ns create {name}"), 0);
    }
    for n in [1, 2, 4, 5, 6, 7, 8] {
        run(&server, &format!("ns create n{n} --n {n}"), 0);
    }
    assert!(run(&server, "ns create n9 --n 9", 2).contains("all 8 sets"));
    assert!(run(&server, "ns create alone --separate", 2).contains("Omit --separate"));
    assert!(run(&server, "ns set f --n 1", 2).contains("`annulus ns set default,a,b,c,d,e,f`"));

    for line in ["ns drop n1", "ns drop n2", "ns create alone --separate --max-stored-bytes 1GiB"] {
        run(&server, line, 0);
    }
    run(&server, "ns set alone --n 2", 0);
    let server = server.kill_nine().start();
    // `n2` has the placement of `alone` but does not join it. `x` and `y` share the set that `alone` leaves.
    for line in ["ns create n2 --n 2", "ns set alone --n 1", "ns drop alone", "ns create x --n 9"] {
        run(&server, line, 0);
    }
    run(&server, "ns create y --n 9", 0);

    let target = dir.path().join("backups");
    std::fs::create_dir(&target).unwrap();
    run(&server, &format!("backup {}", target.display()), 0);
    run(&start("restored"), &format!("restore {}", target.display()), 0);
}
