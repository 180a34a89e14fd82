//! A cluster that strangers can reach: the page *Security*, command by command, on hosts of its own; and who
//! stays out.

#![expect(clippy::disallowed_methods, reason = "an invitation ends in real time")]

use std::time::Duration;

use crate::support::server::eventually;
use crate::support::site::Site;

/// The hosts of the page.
const NAMES: [&str; 4] = ["db1", "db2", "db3", "app"];
const LISTEN: &str = "--listen 0.0.0.0:7301 --peer-listen 0.0.0.0:7302 --admin-listen 0.0.0.0:7303 --shards 1 --partition-bits 7";

/// What a site of this page needs besides.
trait Bootstrapped {
    fn bootstrap_two_nodes(&mut self);
    fn join(&mut self, host: u8);
}

impl Bootstrapped for Site {
    /// A cluster of two nodes, and its operator on the first host.
    fn bootstrap_two_nodes(&mut self) {
        self.serve(0, &format!("annulus serve {LISTEN} --advertise db1"));
        self.succeed(0, "annulus login --data-dir annulus-data && annulus invite > invitation");
        self.copy(0);
        self.join(1);
        self.succeed(0, "annulus status --wait");
    }

    fn join(&mut self, host: u8) {
        let name = NAMES[usize::from(host)];
        let line =
            format!("ANNULUS_JOIN=\"$(cat invitation)\" annulus serve {LISTEN} --advertise {name}");
        self.serve(host, &line);
    }
}

#[test]
#[ignore = "needs root"]
fn security_page_commands_run() {
    let mut site = Site::new(&NAMES);
    site.configure_named_cluster();
    let typed = site.follow("docs/operating/security.md", str::to_owned, |line, printed| {
        assert!(!line.ends_with("get 7") || printed == "apples", "{printed}");
        assert!(!line.contains("curl") || printed.contains("annulus_gets_total"));
    });
    assert!(typed > 12, "{typed} commands were found on the page");

    // Strangers are told what to do, and get nothing.
    let (code, _, refusal) = site.run(3, "annulus get 7 --addr db1:7301");
    assert!(code == 3 && refusal.contains("requires TLS and a login"), "{refusal}");
    let (code, _, refusal) = site.run(1, "annulus get 7");
    assert!(code == 3 && refusal.contains("requires a login"), "{refusal}");
    let (_, answer, _) = site.run(3, "curl --silent http://db1:7303/metrics");
    assert!(answer.contains("use https://"), "{answer}");
    let curl = "curl --silent --cacert ca.pem -o /dev/null -w '%{http_code}' https://db2:7303";
    // After the joins, the nodes report that they are ready once they vote.
    for host in ["db1", "db2"] {
        let probe = format!("curl --silent --fail http://{host}:7303/ready");
        eventually("the node is ready", Duration::from_secs(90), || site.run(3, &probe).0 == 0);
    }
    let answers = ["metrics", "stats", "ready"].map(|it| site.run(3, &format!("{curl}/{it}")).1);
    assert_eq!(answers, ["401", "401", "200"]);
    // Probes work without TLS and under any name, and show only their result.
    let probe =
        |path| site.run(3, &format!("curl --silent -H 'Host: lb' http://db1:7303/{path}")).1;
    assert_eq!(
        ["ready", "health", "", "hot"].map(probe),
        ["ok\n", "ok\n", "use https://\n", "use https://\n"]
    );
    assert!(["ok\n", "failed\n"].contains(&probe("safe-to-stop").as_str()));
    let monitor = format!("{curl}/hot --user monitor:$(cat monitor.secret)");
    assert_eq!(site.run(3, &monitor).1, "403", "keys require the admin permission");
    let as_shop = "--user shop:$(annulus user secret shop.login)";
    for login in [as_shop, "--user monitor:wrong"] {
        assert_eq!(site.run(3, &format!("{curl}/history {login}")).1, "401");
    }
    for (host, entry) in [
        (0, ["login user=\"monitor\"", "outcome=\"ok\""]),
        (0, ["path:/metrics", "requires TLS"]),
        (1, ["path:/stats", "no login"]),
        (1, ["user=\"shop\"", "path:/history"]),
        (1, ["path:/hot", "requires admin"]),
        (1, ["a login was refused", "user=\"monitor\""]),
    ] {
        let is_entry = |line: &str| {
            entry.iter().chain(&["port=\"admin\"", "address=\"1"]).all(|it| line.contains(it))
        };
        eventually(entry[0], Duration::from_secs(60), || site.log(host).lines().any(is_entry));
    }
    let shop = "annulus://shop:";
    for host in 0..3 {
        assert!(!site.log(host).contains(shop), "secrets are in no log");
    }
}

#[test]
#[ignore = "needs root"]
fn cluster_formation_page_commands_run() {
    let mut site = Site::new(&NAMES);
    let prepare = |site: &mut Site, heading: &str| {
        if heading == "Cluster conflicts" {
            site.succeed(0, "annulus put 7 apples");
            site.kill(0);
        }
    };
    let edit = |line: &str| line.replace("> db1.invitation", "> ../db1/db1.invitation");
    assert_eq!(
        site.follow_through("docs/reference/cluster-formation.md", prepare, edit, |_, _| {}),
        12
    );
    assert_eq!(site.succeed(0, "annulus status --json").matches("\"state\":\"up\"").count(), 3);
    assert_eq!(site.succeed(0, "annulus get 7 --r all"), "apples");
}

#[test]
#[ignore = "needs root"]
fn node_without_a_valid_invitation_cannot_join() {
    let mut site = Site::new(&NAMES);
    site.bootstrap_two_nodes();
    site.succeed(0, "annulus put k v");
    site.succeed(0, "annulus user add shop --read '*' --write '*' > shop.login");
    site.succeed(0, "annulus invite --for 1s > late");
    site.copy(0);
    std::thread::sleep(Duration::from_millis(1_200));
    let refused = |line: &str, what: &str| {
        let line = format!("{line} annulus serve {LISTEN} --advertise db3 --data-dir refused");
        site.expect_log(2, &line, what);
    };
    refused("ANNULUS_JOIN=\"$(cat late)\"", "unknown user, or wrong secret");
    refused("ANNULUS_JOIN=\"$(cat shop.login)\"", "permission denied");

    // The second node is removed, and comes back with what it knows.
    let copy = "mkdir copy && cd annulus-data && cp --parents NAMESPACES SECRET shard-000/IDENTITY ../copy";
    site.succeed(1, copy);
    site.succeed(0, "annulus decommission 2 --wait");
    site.wait_for_exit(1);
    // The copy stands for a node that was down when it was removed.
    for dir in ["annulus-data", "copy"] {
        let (code, _, refusal) =
            site.run(1, &format!("annulus login --data-dir {dir} --addr db1:7301"));
        assert!(code == 4 && refusal.contains("was removed from the cluster"), "{dir}: {refusal}");
    }
    // The secret is the end of the file.
    let secret = std::fs::read(site.home(1).join("copy/NAMESPACES")).expect("it was copied");
    let secret = &secret[secret.len() - 32..];
    for entry in std::fs::read_dir(site.home(1).join("annulus-data")).expect("it exists").flatten()
    {
        let bytes = std::fs::read(entry.path()).unwrap_or_default();
        assert!(!bytes.windows(32).any(|it| it == secret), "{entry:?} has the cluster secret");
    }
    let again = format!("annulus serve {LISTEN} --advertise db2");
    site.expect_log(1, &again, "removed from its cluster");

    assert_eq!(site.succeed(0, "annulus get k"), "v");
}

#[test]
#[ignore = "needs root"]
fn cluster_secret_rotates_while_a_node_is_down() {
    let mut site = Site::new(&NAMES);
    site.bootstrap_two_nodes();
    site.succeed(0, "annulus invite > invitation");
    site.copy(0);
    site.join(2);
    site.succeed(0, "annulus status --wait");
    site.succeed(0, "annulus user add shop --read default --write default > shop.login");
    site.copy(0);
    let shop = |line: &str| format!("ANNULUS_LOGIN=\"$(cat shop.login)\" annulus {line}");
    site.succeed(3, &shop("put k v"));
    site.kill(2);
    site.succeed(0, "annulus cert rotate");
    let again = |name: &str| format!("annulus serve {LISTEN} --advertise {name}");
    site.serve(2, &again("db3"));
    let is_up = |site: &Site| {
        let status = site.run(0, "annulus status --json").1;
        status.matches("\"state\":\"up\"").count() == 3 && !status.contains("down")
    };
    eventually("the node is back", Duration::from_secs(30), || is_up(&site));
    assert_eq!(site.succeed(3, &shop("get k")), "v", "the old login holds");

    site.kill(2);
    let (code, _, warning) = site.run(0, "annulus cert rotate");
    assert!(code == 4 && warning.contains("node 3 does not respond"), "{warning}");
    let (code, _, warning) = site.run(0, "annulus cert rotate --revoke");
    assert!(
        code == 0 && warning.contains("node 3 does not respond and will be locked"),
        "{warning}"
    );
    site.succeed(0, "annulus login --data-dir annulus-data");
    let (code, _, refusal) = site.run(3, &shop("get k"));
    assert!(code == 3 && refusal.contains("is not signed by a trusted"), "{refusal}");
    site.succeed(0, "annulus user rotate shop > shop.login");
    site.copy(0);
    assert_eq!(site.succeed(3, &shop("get k")), "v");
    site.expect_log(2, &again("db3"), "different cluster secrets");
}
