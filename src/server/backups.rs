//! The backups that the configuration asks for, on a thread of its own.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use annulus_net::client::{Access, ClientOptions};

use crate::authority::Authority;
use crate::backup::archive::INTERVAL;
use crate::backup::create::Wish;
use crate::backup::schedule::{Event, LOOK, Plan};
use crate::backup::target::{Key, Target};
use crate::backup::{Connector, Trouble, give_way};
use crate::config::Backups;
use crate::metadata::users::operators;
use crate::server::node::{Node, State};
use crate::units::Size;

/// Timeout of a read of a file's part, which may wait for the disk.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Starts the thread, if backups are configured.
///
/// # Errors
/// The target or the key file cannot be used.
pub(super) fn start(node: &Arc<Node>) -> Result<(), String> {
    let Some(backups) = node.config().backup.clone() else { return Ok(()) };
    let key = backups.key_file.as_deref().map(Key::read).transpose()?;
    let target =
        Target::open(&backups.target, key, true).map_err(|trouble| format!("backup: {trouble}"))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    let node = Arc::clone(node);
    let work = move || {
        give_way();
        runtime.block_on(look_after(&node, &backups, &target));
    };
    let thread = std::thread::Builder::new().name("annulus-backup".into()).spawn(work);
    thread.map(drop).map_err(|error| error.to_string())
}

async fn look_after(node: &Node, backups: &Backups, target: &Target) {
    let archived_since = backups.archive.then(Rc::<Cell<u64>>::default);
    // Made anew each time: the cluster's secret may have been replaced.
    let plan = || {
        let now = node.live_config().backup.clone();
        let now = now.as_ref().unwrap_or(backups);
        let wish = Wish { keep: now.keep, rate: now.rate, users: now.users };
        let own = node.facts().map(|facts| facts.node.0);
        let (target, every) = (target.clone(), now.every);
        let archived_since = archived_since.clone();
        let connector = connector(node).map_err(Trouble::Failed)?;
        Ok::<_, Trouble>(Plan { connector, target, wish, every, own, archived_since })
    };
    let mut tell = |event| match event {
        Event::Newest(newest) => node.note_backup(newest.map_or(0, unix_seconds)),
        Event::Made(made) => tracing::info!(
            backup = made.backup.name,
            size = %Size(made.backup.bytes()).rounded(),
            copied = %Size(made.copied).rounded(),
            "a backup was made"
        ),
    };
    let copying = async {
        while node.state() != State::Draining {
            let looked = async { plan()?.look(&mut tell).await }.await;
            let due = looked.unwrap_or_else(|trouble| {
                tracing::warn!(%trouble, "no backup was made; it is tried again");
                LOOK
            });
            tokio::time::sleep(due.min(LOOK)).await;
        }
    };
    let archive = async || {
        if let Err(trouble) = async { plan()?.archive().await }.await {
            tracing::warn!(%trouble, "the archive lacks the last writes");
        }
    };
    let archiving = async {
        while backups.archive && node.state() != State::Draining {
            tokio::time::sleep(INTERVAL).await;
            archive().await;
        }
    };
    // The archive leads on from backups that were begun after it.
    archive().await;
    futures_util::future::join(copying, archiving).await;
}

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// Reaches the cluster as its operator.
fn connector(node: &Node) -> Result<Connector, String> {
    let (schema, facts) = (node.schema(), node.facts().ok_or("the node is starting")?);
    let mut login = operators(schema.secrets(), facts.secret).swap_remove(0);
    if let Some(secret) = schema.secrets().first() {
        login.authority = Some(Authority::of(secret)?.fingerprint()?);
    }
    let options = ClientOptions {
        timeout: TIMEOUT,
        name: "annulus-backup".to_owned(),
        ..ClientOptions::new([node.client_address()])
    };
    Ok(Connector { options, access: Access { tls: None, login: Some(login) } })
}
