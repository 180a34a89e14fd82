//! Linearizable items with real processes: every use of a key on the command line, and three nodes of which one is down.

use std::ops::Range;
use std::time::Duration;

use annulus_client::{
    BatchOperation, BlockingNamespace, Error, LockOptions, RangeOptions, WriteOptions, item_key,
};
use annulus_net::wire::Level;
use serde_json::json;

use crate::support::nodes::Nodes;
use crate::support::server::{
    CommandOutput, Server, Setup, binary, create_namespace, eventually, scratch,
};

const PATIENCE: Duration = Duration::from_secs(60);
const CREATE: &str = "ns create chat --items --mode linearizable --changes 1h";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[track_caller]
fn run(server: &Server, line: &str, code: i32) -> CommandOutput {
    server.cli(&words(line)).expect_code(code)
}

fn fill(items: &BlockingNamespace, numbers: Range<u32>) {
    let put = |number: u32| BatchOperation::Put {
        key: item_key(b"g", &number.to_be_bytes()).unwrap(),
        value: b"v".to_vec(),
        options: WriteOptions::default(),
    };
    for chunk in numbers.map(put).collect::<Vec<_>>().chunks(100) {
        items.batch(chunk, None).into_iter().for_each(|result| drop(result.unwrap()));
    }
}

fn numbers(items: &BlockingNamespace, options: RangeOptions) -> Result<Vec<u32>, Error> {
    let range = items.range(b"g", options);
    range.map(|item| Ok(u32::from_be_bytes(item?.item.try_into().unwrap()))).collect()
}

#[test]
fn item_works_like_a_key_on_the_command_line_and_survives_export_and_restore() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).start();
    let _ = run(&server, CREATE, 0);
    let in_chat = |line: &str, code| run(&server, &format!("{line} --ns chat"), code);
    let text = |line: &str| in_chat(line, 0).text().to_owned();

    let version = in_chat("put room taken --item seat --if-absent --json", 0).json();
    let version = version["version"].as_str().unwrap();
    let _ = in_chat("put room again --item seat --if-absent", 1);
    let _ = in_chat(&format!("put room other --item absent --if-version {version}"), 1);
    let _ = in_chat(&format!("del room --item absent --if-version {version}"), 1);
    text(&format!("put room mine --item seat --if-version {version}"));
    assert_eq!([text("add room 5 --item votes"), text("add room --item votes")], ["5\n", "6\n"]);
    assert_eq!(in_chat("watch room --item votes --limit 1", 0).json()["value"], "6");
    // The lock is an item of the group while its program runs.
    let (address, binary) = (server.client.to_string(), binary().to_str().unwrap());
    let mut locked = words("lock room --item lock --ns chat --");
    locked
        .extend([binary, "range", "room", "--prefix", "lock", "--ns", "chat", "--addr", &address]);
    assert!(server.cli(&locked).expect_code(0).text().starts_with("lock\t"));
    for line in ["add room --ns chat", "watch room --ns chat", "add room --item votes"] {
        let _ = run(&server, line, 2);
    }

    text("put room soon --item expiring --ttl 1s");
    eventually("the item expires", PATIENCE, || text("range room") == "seat\tmine\nvotes\t6\n");
    assert_eq!(text("range room --reverse --limit 1"), "votes\t6\n");
    assert_eq!(text("scan"), "room\n");

    let (exported, target) = (text("export"), dir.path().join("backup"));
    let _ = run(&server, &format!("backup {}", target.display()), 0);
    assert_eq!(in_chat("del room --json", 0).json(), json!({ "deleted": 2, "complete": true }));
    let _ = in_chat("range room", 1);
    let import = words("import - --if-absent --ns chat");
    let _ = server.cli_with_input(&import, exported.as_bytes()).expect_code(0);
    assert_eq!(text("export"), exported);

    let other = Setup::new(dir.path().join("other")).start();
    let _ = run(&other, &format!("restore {} --ns chat", target.display()), 0);
    assert_eq!(run(&other, "export --ns chat", 0).text(), exported);
    assert_eq!(run(&other, "add room --item votes --ns chat", 0).text(), "7\n");
}

#[test]
fn items_need_a_majority_and_no_more_while_a_node_is_down() {
    let dir = scratch();
    let nodes = Nodes::start(dir.path(), 3);
    create_namespace(|| nodes.cli(1, &words(CREATE)));
    let chat = nodes.namespace(1, "chat");
    fill(&chat, 0..600);
    let mirror = chat.mirror(b"g").unwrap();
    nodes.kill_nine(3);

    // More changes than a page of the replica that misses them can be compared with.
    let first = RangeOptions::default().to(&500u32.to_be_bytes());
    eventually("the items are deleted", PATIENCE, || {
        chat.delete_range(b"g", first.clone(), &WriteOptions::default()).is_ok()
    });
    fill(&chat, 600..1200);
    let at = |level| RangeOptions::default().with_level(level);
    assert!(numbers(&chat, at(Level::All)).unwrap().into_iter().eq(500..1200));
    eventually("the mirror follows", PATIENCE, || mirror.len() == 700);

    let [votes, one, other] = [b"votes", b"lock1", b"lock2"].map(|it| item_key(b"h", it).unwrap());
    let mut watch = nodes.namespace(2, "chat").watch(&votes);
    assert!(watch.next().unwrap().unwrap().values.is_empty());
    assert_eq!(chat.add(&votes, 3).unwrap(), 3);
    assert_eq!(watch.next().unwrap().unwrap().values[0].value, b"3");
    let at_once = LockOptions::default().with_wait(Duration::ZERO);
    let locks = [&one, &other].map(|key| chat.lock(key, &at_once).unwrap());
    assert!(matches!(chat.lock(&one, &at_once), Err(Error::ConditionFailed { .. })));
    locks.iter().for_each(|lock| lock.release().unwrap());

    nodes.kill_nine(1);
    let alone = nodes.cli(2, &words("range g --r one --ns chat")).expect_code(4);
    assert!(alone.text().is_empty() && alone.stderr.contains("no majority"), "{}", alone.stderr);
    nodes.restart(3);
    let chat = nodes.namespace(3, "chat");
    for page_size in [0, 70] {
        let options = at(Level::ONE).with_page_size(page_size).with_timeout(PATIENCE);
        assert!(numbers(&chat, options.clone()).unwrap().into_iter().eq(500..1200));
        assert!(numbers(&chat, options.reverse()).unwrap().into_iter().eq((500..1200).rev()));
    }
}
