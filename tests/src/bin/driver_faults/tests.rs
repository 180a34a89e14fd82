//! Proves that falsified results and a lack of progress are caught, and attributed to their driver.

use annulus_engine::model::rng::Rng;
use annulus_tests::history::{Expect, ValueId};

use crate::command::Namespace::{Items, Lists, Lww, Registers, Siblings};
use crate::command::{Bounds, Command, Context, Namespace};
use crate::progress::{self, STREAK_MIN, TIMEOUT_MS};
use crate::reply::Exchange;
use crate::verify;
use crate::workload::Workload;

/// A command, its correct result, and wrong results.
type Step = (Command, &'static str, &'static [&'static str]);

fn read(key: u32) -> Command {
    Command::Read { key }
}

fn write(key: u32, value: ValueId, expect: Expect) -> Command {
    Command::Write { key, value: Some(value), expect, context: None }
}

fn put(key: u32, value: ValueId) -> Command {
    write(key, value, Expect::Always)
}

/// Runs the steps one after another, each by a driver of its own. Each wrong result must be reported with that driver.
#[track_caller]
fn assert_caught(namespace: Namespace, steps: &[Step]) {
    let names: Vec<String> = (0..steps.len()).map(|it| format!("driver-{it}")).collect();
    // `None` if a result is impossible by itself.
    let findings = |replaced: usize, wrong: &str| {
        let mut exchanges = Vec::new();
        for (index, (command, correct, _)) in steps.iter().enumerate() {
            // A cursor belongs to the driver that has received it.
            let is_feed = |it: &Step| matches!(it.0, Command::Feed { .. });
            let first_feed = steps.iter().position(is_feed).filter(|_| is_feed(&steps[index]));
            let (driver, sent_ns) = (first_feed.unwrap_or(index), index as u64 * 10);
            let mut exchange = Exchange::new(driver, namespace, command.clone(), sent_ns);
            let result = if index == replaced { wrong } else { correct };
            exchange.finish(result, sent_ns + 5).then_some(())?;
            exchanges.push(exchange);
        }
        let driver = exchanges.get(replaced).map(|it| it.driver);
        Some((verify::check(&exchanges, &names, 0).findings, driver))
    };
    let (found, _) = findings(usize::MAX, "").expect("the correct results are possible");
    assert!(found.is_empty(), "{found:#?}");
    for (index, (_, _, wrong_results)) in steps.iter().enumerate() {
        for wrong in *wrong_results {
            let is_caught = findings(index, wrong).is_none_or(|(found, driver)| {
                found.iter().any(|it| it.drivers.contains(&driver.unwrap()))
            });
            assert!(is_caught, "step {index}: {wrong}");
        }
    }
}

#[test]
fn falsified_register_results_are_caught() {
    let if_first = Expect::Version("1-1-1".parse().unwrap());
    let get_many = Command::GetMany { keys: vec![1, 2] };
    let steps: [Step; _] = [
        (write(1, 1, Expect::Absent), "ok 1-1-1 %", &["condition-false", "unsupported"]),
        (write(1, 2, if_first), "perhaps", &["not-started", "refused", "condition-false"]),
        (read(1), "ok % 2,2-2-1,0", &["ok %", "ok % 9,2-2-1,0", "ok % 2,2-2-1,0 1,1-1-1,0"]),
        (write(1, 3, if_first), "condition-false", &["ok 3-3-1 %"]),
        (Command::Pipeline { key: 2, values: vec![4, 5] }, "ok ok ok", &["ok ok refused", "ok ok"]),
        (
            get_many,
            "ok value,2 value,5",
            &[
                "ok value,1 value,5",
                "ok value,2 value,4",
                "ok value,5 value,2",
                "ok value,2 absent",
            ],
        ),
    ];
    assert_caught(Registers, &steps);
}

#[test]
fn falsified_appends_are_caught() {
    let append = |value| Command::Append { key: 1, value };
    let steps: [Step; _] = [
        (append(1), "value 1.", &["not-started", "condition-false"]),
        (append(2), "perhaps", &["refused"]),
        (append(3), "value 1.2.3.", &["value 3.", "value 1.2.3.3.", "value 1.2."]),
        (read(1), "ok % 1.2.3.,3-3-1,0", &["ok %", "ok % 1.3.,3-3-1,0", "ok % 1.2.3.2.,3-3-1,0"]),
    ];
    assert_caught(Lists, &steps);
}

#[test]
fn falsified_lww_results_and_feeds_are_caught() {
    let remove = Command::Write { key: 2, value: None, expect: Expect::Always, context: None };
    let steps: [Step; _] = [
        (put(1, 1), "ok 1-1-1 %", &["not-started", "condition-false"]),
        (put(2, 2), "ok 2-2-1 %", &[]),
        (
            Command::Feed { since: None },
            "ok 2-00 1,1-1-1,1 2,2-2-1,2",
            &["ok 2-00 2,2-2-1,2", "ok 2-00 1,1-1-1,2 2,2-2-1,2", "ok 2-00 1,1-1-1 2,2-2-1,2"],
        ),
        (put(1, 3), "ok 3-3-1 %", &[]),
        (remove, "ok 4-4-1 %", &[]),
        (read(1), "ok % 3,3-3-1,0", &["ok % 1,1-1-1,0", "ok %", "ok % 3,5-5-1,0"]),
        (
            Command::Feed { since: Some("2-00".to_owned()) },
            "ok 4-00 1,3-3-1,3 2,4-4-1",
            &["ok 4-00 1,3-3-1,3", "ok 4-00 2,4-4-1", "ok 2-00"],
        ),
        (put(3, 4), "perhaps", &["not-started"]),
        (
            Command::GetMany { keys: vec![1, 2, 3] },
            "ok value,3 absent value,4",
            &["ok value,1 absent value,4", "ok value,3 value,2 value,4"],
        ),
    ];
    assert_caught(Lww, &steps);
}

#[test]
fn falsified_siblings_are_caught() {
    let context = Some(Context { read: 1, text: "c".to_owned() });
    let merge = Command::Write { key: 1, value: Some(3), expect: Expect::Always, context };
    let put_many = Command::PutMany { keys: vec![1, 1], values: vec![1, 2] };
    let steps: [Step; _] = [
        (put_many, "ok ok perhaps", &["ok ok not-started", "not-started"]),
        (
            read(1),
            "ok c 1,1-1-1,0 2,2-2-1,0",
            &["ok c 2,2-2-1,0", "ok c 1,1-1-1,0 2,2-2-1,0 2,2-2-2,0"],
        ),
        (merge, "ok 3-3-1 %", &["refused"]),
        (read(1), "ok d 3,3-3-1,0", &["ok d 1,1-1-1,0 3,3-3-1,0", "ok d 2,2-2-1,0"]),
    ];
    assert_caught(Siblings, &steps);
}

#[test]
fn falsified_ranges_are_caught() {
    let bounds = |items| Bounds { group: 0, items };
    let range = |is_reverse, limit| Command::Range { bounds: bounds(0..3), is_reverse, limit };
    let put_many = Command::PutMany { keys: vec![0, 1, 2, 3], values: vec![10, 11, 12, 13] };
    let steps: [Step; _] = [
        (put_many, "ok ok ok ok ok", &["ok ok refused ok ok"]),
        (
            range(true, 2),
            "ok 2,12 1,11",
            &["ok 1,11 2,12", "ok 2,12", "ok 2,12 0,10", "ok 2,12 1,11 0,10", "ok 3,13 2,12"],
        ),
        (Command::DeleteRange { bounds: bounds(1..2) }, "ok 1", &["ok 2"]),
        (range(false, 5), "ok 0,10 2,12", &["ok 0,10 1,11 2,12", "ok 0,10", "ok 0,10 0,10 2,12"]),
    ];
    assert_caught(Items, &steps);
}

#[test]
fn progress_requires_a_streak_with_every_command_and_writes_through_every_node() {
    let phase = |origins: usize, fails: &dyn Fn(usize, &Command) -> bool| {
        let mut workload = Workload::new(Rng::new(1));
        let exchange = |index: usize| {
            let (namespace, command) = workload.next(None);
            let result = match &command {
                _ if fails(index, &command) => "not-started".to_owned(),
                Command::Read { .. } => "ok %".to_owned(),
                Command::Write { .. } => format!("ok 1-1-{} %", 1 + index % origins),
                Command::Append { value, .. } => format!("value {value}."),
                Command::GetMany { keys } => format!("ok{}", " absent".repeat(keys.len())),
                Command::PutMany { values, .. } | Command::Pipeline { values, .. } => {
                    format!("ok{}", " ok".repeat(values.len()))
                }
                Command::DeleteRange { .. } => "ok 0".to_owned(),
                Command::Range { .. } | Command::Feed { .. } => "ok".to_owned(),
            };
            let mut exchange = Exchange::new(0, namespace, command, 0);
            exchange.timeout_ms = Some(TIMEOUT_MS);
            assert!(exchange.finish(&result, 1), "{exchange}");
            exchange
        };
        (0..2000).map(exchange).collect::<Vec<_>>()
    };
    let recovered = phase(3, &|index, _| index < 1000);
    assert_eq!(progress::missing_streak(&recovered, 0), None);
    assert_eq!(progress::missing_node(&recovered, 0), None);
    assert!(progress::missing_streak(&recovered, 1).is_some(), "another driver has made no calls");

    assert!(
        progress::missing_streak(&phase(3, &|index, _| index.is_multiple_of(STREAK_MIN)), 0)
            .is_some()
    );
    assert!(progress::missing_streak(&phase(3, &|_, it| it.name() == "remove"), 0).is_some());
    assert!(progress::missing_node(&phase(2, &|_, _| false), 0).is_some());
}
