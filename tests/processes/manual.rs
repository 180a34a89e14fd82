//! Runs the `sh` blocks of the README, the tutorial and the operating pages, each on its own host.
//!
//! Each test names all blocks of its page, so a new block fails the test until the test runs it. The
//! `console` blocks need several hosts, and run in `secured`, `backup` and `troubleshooting`.

use crate::support::site::{Site, read_page};

/// Starts every script. `start N [OPTION...]` starts node N, and `$!` is then its process ID.
const PRELUDE: &str = r#"
set -ex
trap 'kill -KILL $(jobs -p) 2>/dev/null || true' EXIT
export ANNULUS_SHARDS=1 ANNULUS_MEMORY=256MiB
wait_for_node() { until annulus status --addr "127.0.0.1:73$(($1 - 1))1" >/dev/null 2>&1; do sleep 0.1; done; }
start() {
    local ports="127.0.0.1:73$(($1 - 1))"
    annulus serve --data-dir "node$1" --listen "${ports}1" --peer-listen "${ports}2" --admin-listen "${ports}3" \
        --partition-bits 7 "${@:2}" >/dev/null &
    wait_for_node "$1"
}
"#;

/// Returns the `sh` blocks of a page, which must contain exactly `N` of them.
fn blocks<const N: usize>(path: &str) -> [String; N] {
    let page = read_page(path);
    let blocks = page.split("```sh\n").skip(1).map(|rest| rest.split_once("\n```").unwrap().0);
    blocks.map(str::to_owned).collect::<Vec<_>>().try_into().unwrap()
}

/// Runs the steps in one shell on a new host. Every command must succeed.
#[track_caller]
fn run(steps: &[&str]) {
    let site = Site::new(&["db1"]);
    std::fs::write(site.home(0).join("script"), format!("{PRELUDE}{}\n", steps.join("\n")))
        .unwrap();
    site.succeed(0, "timeout 180 bash script");
}

#[test]
#[ignore = "needs root"]
fn readme_quick_start_runs() {
    let [_build, _install, quick_start] = blocks("README.md");
    run(&["start 1", "exec >printed", &quick_start, "grep -q hello printed"]);
}

/// Continues with the data directory of the README. `tests/clients/pages.py` runs the Python programs of both pages.
#[test]
#[ignore = "needs root"]
fn get_started_runs() {
    let [_build, _install, quick_start] = blocks("README.md");
    let [_install, one_node, condition, three_nodes, kill, restart, add, sloppy_quorum, stop] =
        blocks("docs/get-started.md");
    run(&[
        "export ANNULUS_PARTITION_BITS=7",
        "annulus serve & node=$!",
        "wait_for_node 1",
        &quick_start,
        "kill $node; wait $node",
        "exec >printed",
        &one_node,
        &condition,
        &three_nodes,
        &kill,
        &restart,
        &add,
        "test $(annulus get oar --addr 127.0.0.1:7431) = spare",
        &sloppy_quorum,
        &stop,
        "for text in hello session:7 'is taken' afloat spare liked; do grep -q \"$text\" printed; done",
        "annulus serve &",
        "wait_for_node 1",
        "test $(annulus get 12A --ns seats) = Ada",
    ]);
}

#[test]
#[ignore = "needs root"]
fn host_checks_and_capacity_plans_run() {
    let [_package, check] = blocks("docs/operating/install.md");
    let [tune] = blocks("docs/operating/tuning.md");
    let [small_plan, large_plan] = blocks("docs/operating/capacity.md");
    run(&[&check, &tune, &small_plan, &large_plan]);
}

#[test]
#[ignore = "needs root"]
fn monitoring_and_maintenance_commands_run() {
    let [watch] = blocks("docs/operating/monitoring.md");
    let [configure, truncate, compact] = blocks("docs/operating/maintenance.md");
    let [log_levels] = blocks("docs/operating/troubleshooting.md");
    run(&[
        "start 1",
        "annulus put old value",
        &watch,
        &configure,
        &log_levels,
        "annulus config show | grep 'log-level.*compaction=debug'",
        &truncate,
        "test -z \"$(annulus scan)\"",
        &compact,
    ]);
}

#[test]
#[ignore = "needs root"]
fn user_commands_run() {
    let [add, change, add_repeatably, add_by_certificate] = blocks("docs/operating/users.md");
    run(&[
        "start 1",
        &add,
        &change,
        "ANNULUS_LOGIN=$(cat shop.login) annulus put 7 pears",
        "if ANNULUS_LOGIN=$(cat shop.login) annulus get 7 --ns carts; then exit 1; fi",
        &add_repeatably,
        &add_repeatably,
        "ANNULUS_LOGIN=$(cat reports.login) annulus get 7",
        "openssl req -x509 -newkey ed25519 -nodes -subj /CN=billing -keyout key -out billing.pem",
        &add_by_certificate,
        "annulus user list | grep billing",
    ]);
}

#[test]
#[ignore = "needs root"]
fn quota_commands_run() {
    let [set, monitor] = blocks("docs/operating/quotas.md");
    run(&[
        "start 1",
        &set,
        &monitor,
        "annulus user add owner --govern reports >owner.login",
        "export ANNULUS_LOGIN=$(cat owner.login)",
        "annulus ns set reports --ttl 1d",
        "if annulus ns set reports --max-stored-bytes 0 2>refused; then exit 1; fi",
        "grep 'requires the .admin. permission' refused",
    ]);
}

#[test]
#[ignore = "needs root"]
fn own_certificate_example_runs() {
    let [serve_with_certificate, rotate] = blocks("docs/operating/security.md");
    run(&[
        &serve_with_certificate,
        "test $(annulus get greeting --tls-ca db1.pem) = hello",
        &rotate,
        "annulus cert rotate --yes",
    ]);
}

#[test]
#[ignore = "needs root"]
fn scaling_commands_run() {
    let [overview, add_node, replication, separate, hook] = blocks("docs/operating/scaling.md");
    let (while_node_3_is_up, after_node_3_is_lost) =
        overview.split_at(overview.find("annulus replace").unwrap());
    run(&[
        "start 1",
        &format!("{add_node} &"),
        "wait_for_node 2",
        "start 3 --join 127.0.0.1:7301; node_3=$!",
        "start 4 --join 127.0.0.1:7301",
        "start 5 --join 127.0.0.1:7301",
        "start 6 --join 127.0.0.1:7301 --dc dc2",
        "annulus status --wait",
        while_node_3_is_up,
        "kill -KILL $node_3",
        "until annulus status --json | grep -q '\"state\":\"down\"'; do sleep 0.1; done",
        after_node_3_is_lost,
        "annulus ns create carts",
        "annulus put 7 apples --ns carts",
        &replication,
        "annulus status --wait",
        &separate,
        "test $(annulus get 7 --ns carts-2) = apples",
        "ANNULUS_SCALE_WANTED=-1 ANNULUS_SCALE_NODE=5",
        &format!("({hook})"),
    ]);
}

/// A directory replaces the page's bucket, and real names and times replace its examples.
#[test]
#[ignore = "needs root"]
fn backup_and_restore_commands_run() {
    let [schedule, encrypt, restore, users, point_in_time] = blocks("docs/operating/backup.md")
        .map(|block| {
            block.replace("s3://my-bucket/annulus", "$target").replace("/mnt/backups", "$target")
        });
    let (back_up_users, restore_users) = users.split_once('\n').unwrap();
    // A restore needs empty namespaces.
    let restore = restore
        .replace("annulus restore", "annulus ns truncate default,carts,orders\nannulus restore");
    run(&[
        "start 1",
        "annulus ns create carts; annulus ns create orders; annulus put 7 apples --ns orders",
        "target=$PWD/plain; mkdir $target",
        "name=$(annulus backup $target --json | grep -oP '\"name\": ?\"\\K\\d{4}-[^\"]*')",
        &restore.replace("2026-12-26T07-16-05Z", "$name"),
        "test $(annulus get 7 --ns old-orders) = apples",
        "target=$PWD/archived; mkdir $target",
        &format!("{schedule} & archiver=$!"),
        "until annulus backup verify $target; do sleep 0.2; done",
        "annulus put 7 pears --ns orders; sleep 2; at=$(date -u +%FT%TZ); sleep 1",
        "annulus put 7 plums --ns orders",
        // The restore is refused until the archive has reached that time.
        &format!(
            "until {}; do sleep 1; done",
            point_in_time.replace("2026-12-22T13:05:00Z", "$at")
        ),
        "test $(annulus get 7 --ns orders-before) = pears",
        "kill $archiver",
        "target=$PWD/encrypted; mkdir $target",
        &encrypt,
        "annulus user add ann --admin >ann.login",
        &format!("ANNULUS_LOGIN=$(cat ann.login) {back_up_users}"),
        "start 2; export ANNULUS_ADDR=127.0.0.1:7311",
        restore_users,
        "annulus login --data-dir node2",
        "annulus user list | grep ann",
    ]);
}
