//! How soon the schedule checks again after a gap. The test calls each step itself, so it does not wait for timers.

use std::rc::Rc;

use annulus_backup::Connector;
use annulus_backup::create::BackupOptions;
use annulus_backup::schedule::{CHECK_INTERVAL, Event, Plan};
use annulus_backup::session::Session;
use annulus_backup::target::Target;
use annulus_net::client::{Access, ClientOptions};

use super::*;

/// What one check did, and whether the next one follows sooner than usual.
async fn check(plan: &Plan) -> (&'static str, bool) {
    let mut action = "nothing";
    let mut report = |event| match event {
        Event::Made(_) => action = "made",
        Event::Deferred => action = "deferred",
        _ => {}
    };
    let due = plan.back_up_if_due(&mut report).await.unwrap();
    (action, due < CHECK_INTERVAL)
}

#[test]
fn schedule_checks_again_soon_until_the_archive_continues_a_backup() {
    let dir = scratch();
    let target = dir.path().join("target");
    let node = setup(dir.path(), "a").with("backup", text(&target)).start();
    node.await_log("a backup was made");
    let options = ClientOptions { timeout: LONG, ..ClientOptions::new([node.client.to_string()]) };
    let session = Rc::new(Session::stopped_by(|| false));
    let connector = Connector::new(options, Access::default(), session);
    let (target, every) = (Target::open(text(&target), None, false).unwrap(), 100 * CHECK_INTERVAL);
    let mut plan = Plan::new(connector, target, Rc::default(), BackupOptions::default(), every);
    plan.unbroken_from = Some(Rc::default());
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        // A new archive begins with a gap.
        plan.archive().await.unwrap();
        // Node 1 is chosen, but only this schedule knows of the gap.
        plan.own = Some(2);
        assert_eq!(check(&plan).await, ("deferred", true));
        plan.own = None;
        assert_eq!(check(&plan).await, ("made", true));
        assert_eq!(check(&plan).await, ("nothing", true));
        for _ in 0..2 {
            plan.archive().await.unwrap();
        }
        assert_eq!(check(&plan).await, ("nothing", false));
    });
}
