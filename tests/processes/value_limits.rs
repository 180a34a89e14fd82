//! Nodes with different values of `value-size-max`.

use std::time::Duration;

use annulus_net::client::{ReadOptions, WriteOptions};
use annulus_net::wire::fields::Level;

use crate::support::server::{Setup, eventually, make_default_sloppy, scratch};

const PATIENCE: Duration = Duration::from_secs(120);

#[test]
fn node_with_a_lower_limit_stores_and_returns_a_larger_value() {
    let dir = scratch();
    let setup = |name| Setup::new(dir.path().join(name)).with("partition-bits", "5");
    let high = setup("high").with("value-size-max", "10MiB").start();
    make_default_sloppy(|arguments| high.cli(arguments));
    let (value, keys) = (vec![7; 10 << 20], high.namespace());
    let options = WriteOptions { timeout: Some(PATIENCE), ..WriteOptions::default() };
    eventually("the value is written", PATIENCE, || keys.put_with(b"k", &value, &options).is_ok());

    // Its memory for replies must hold the value.
    let low = setup("low").with("memory", "512MiB").with("join", &high.client.to_string()).start();
    eventually("the node has joined", PATIENCE, || high.is_settled(2) && low.is_settled(2));
    eventually("the status reports the limits", PATIENCE, || {
        low.cli(&["status"]).text().contains("`value-size-max` is 1MiB there and 10MiB on node 1")
    });
    drop(high.kill_nine());
    let options =
        ReadOptions { level: Level::Count(1), timeout: Some(PATIENCE), ..ReadOptions::default() };
    eventually("the other replica returns the value", PATIENCE, || {
        let read = low.namespace().read(b"k", &options);
        read.is_ok_and(|read| read.values.first().is_some_and(|it| it.value == value))
    });
}
