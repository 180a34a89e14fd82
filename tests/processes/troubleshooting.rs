//! Runs the page *Troubleshooting* on hosts that have each of its problems. The same cluster also runs
//! the drain of the page *Maintenance* and the last step of the page *Upgrade*.

use std::time::Duration;

use crate::support::server::{eventually, scratch};
use crate::support::site::Site;

const SERVE: &str = "annulus serve --config annulus.toml --shards 1 --partition-bits 7";

#[test]
#[ignore = "needs root"]
fn troubleshooting_page_commands_run() {
    let mut site = Site::new(&["db1", "db2", "db3", "db4"]);
    let mounted = scratch();
    let place = mounted.path().display().to_string();
    site.succeed(0, "openssl rand -hex 32 > secret");
    site.configure_named_cluster();
    // `db3` joins last, so that the IDs are those of the page.
    for (host, name) in [(0, "db1"), (1, "db2")] {
        site.serve(host, &format!("{SERVE} --advertise {name} --join db1:7301,db2:7301"));
    }
    site.succeed(0, "annulus init && annulus login --data-dir annulus-data");
    site.serve(2, &format!("{SERVE} --advertise db3"));
    eventually("db3 has joined", Duration::from_secs(60), || {
        site.succeed(0, "annulus status").contains("db3")
    });
    site.succeed(0, "annulus status --wait && annulus put 7 apples");

    let up = |site: &Site| {
        let status = site.succeed(0, "annulus status --json");
        status.matches("\"state\":\"up\"").count()
    };
    let await_healthy = |site: &Site| {
        eventually("the cluster is healthy", Duration::from_secs(60), || {
            let status = site.succeed(0, "annulus status --json");
            status.contains("\"state\":\"healthy\"") && !status.contains("stop_blocker")
        });
    };
    let prepare = |site: &mut Site, heading: &str| match heading {
        "The cluster is degraded or unavailable" => await_healthy(site),
        "One node is down" => {
            await_healthy(site);
            site.kill(2);
        }
        "A node has lost its disk" => {
            assert_eq!(up(site), 3);
            let await_healthy = |site: &mut Site, _: &str| await_healthy(site);
            let page = "docs/operating/maintenance.md";
            // The probe follows gossip, so it may lag behind `status`.
            let edit =
                |line: &str| line.replace("curl --fail", "curl --fail --retry 30 --retry-delay 1");
            assert_eq!(site.follow_through(page, await_healthy, edit, |_, _| {}), 5);
            assert_eq!(site.follow("docs/operating/upgrade.md", str::to_owned, |_, _| {}), 1);
            site.kill(1);
            site.succeed(1, "rm -r annulus-data");
        }
        "A disk is full" => {
            assert_eq!(up(site), 3);
            site.succeed(0, "annulus ns create sessions && annulus ns create sessions-old");
        }
        "The cluster is overloaded" => {
            site.succeed(0, "annulus user add batch --read '*' >/dev/null");
        }
        "A client cannot log in" => {
            site.succeed(0, "annulus user add shop --read default --for 1ms >/dev/null");
        }
        "Data was deleted or overwritten by mistake" => {
            site.succeed(0, &format!("annulus backup {place} && annulus del 7"));
        }
        "Most nodes are lost" => {
            [1, 3].into_iter().for_each(|host| site.kill(host));
            eventually("both are down", Duration::from_secs(60), || {
                site.succeed(0, "annulus status").contains("annulus recover")
            });
        }
        _ => {}
    };
    let edit = |line: &str| line.replace("/mnt/backups", &place);
    let page = "docs/operating/troubleshooting.md";
    let typed = site.follow_through(page, prepare, edit, |line, printed| {
        assert!(!line.contains("get 7") || printed == "apples", "{line}: {printed}");
        assert!(!line.contains("top") || printed.contains("RECORDS"), "{printed}");
        // Each node was asked, with the same login.
        assert!(!line.contains("top") || printed.matches(" up ").count() == 3, "{printed}");
        assert!(!line.contains("top") || !printed.contains(" -  -  -  -  -"), "{printed}");
    });
    assert!(typed >= 18, "{typed} commands were found on the page");
}
