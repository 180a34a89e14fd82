//! Users and their permissions in a backup.
//!
//! The manifest contains the users as `user.export` returns them: names, permissions and the hashes of their secrets. The
//! cluster's own secret is never stored, so a new cluster has a different certificate authority and `operator` login.
//!
//! Invariant: users are only written to an encrypted target. A restore adds users in one step, after the data, because the
//! first user disconnects a client without a login. It never modifies an existing user, and gives no permission on a
//! namespace that is not part of the restore.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_net::client::{Client, Error};
use annulus_net::wire::Status;
use annulus_node::commands::{AdminCommand, InvalidUserSet, UserSet, UsersImported};
use annulus_node::metadata::users::{Rights, User, cluster_right, right};
use futures_util::future::LocalBoxFuture;
use serde::de::DeserializeOwned;

use super::catalog::Catalog;
use super::manifest::{self, Backup, format_time, unix_ms};
use super::selection::Point;
use super::target::Target;
use super::user_history::{self, UsersAt};
use super::{BackupError, Connector, Result, backup_error, marker, stops};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Fetches the cluster's users for a backup in this target.
pub(super) async fn export(connector: &Connector, target: &Target) -> Result<UserSet> {
    if !target.is_encrypted() {
        return Err(BackupError::Usage(
            "users are only stored in encrypted backups; specify a key file".to_owned(),
        ));
    }
    send(&connector.connect(None).await?, &AdminCommand::UserExport).await
}

/// A restore of users that has passed its checks and has written nothing yet.
pub struct UserRestore {
    /// As in the backup.
    set: UserSet,
    users: Vec<User>,
    /// The name in the cluster for each selected namespace of the backup; empty selects all under their own names.
    renames: Vec<(String, String)>,
    /// Says which removed secrets may become valid again, and which users may be those of another time.
    pub warning: Option<String>,
}

/// The result of a restore of users.
#[non_exhaustive]
pub struct RestoredUsers {
    pub added: Vec<String>,
    /// Existing users that already have the secret and the permissions of the backup.
    pub unchanged: Vec<String>,
    pub conflicts: Vec<UserConflict>,
    /// Namespaces of the backup that were not restored, so that the permissions on them were left out.
    pub omitted_namespaces: Vec<String>,
    /// Fingerprint of the cluster's certificate authority.
    pub ca: Option<String>,
    /// Whether the certificate authority was a different one when the backup was made.
    pub is_ca_new: bool,
    /// Whether these are the cluster's first users, so that clients need a login from now on.
    pub enables_authentication: bool,
    /// The client addresses that the nodes announce.
    pub addresses: Vec<String>,
}

/// An existing user who lacks something that the backup's user of the same name has.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UserConflict {
    pub name: String,
    /// The newest secret in the backup is not one of the user's.
    pub has_other_secret: bool,
    /// Flags of `annulus user grant` for the missing permissions.
    pub missing_permissions: Vec<String>,
}

impl UserRestore {
    /// Checks that the backup contains users, and that the cluster would accept users from this client. With
    /// `time_us`, the users are those of that time in the archive.
    pub fn prepare<'a>(
        connector: &'a Connector,
        target: &'a Target,
        backup: &'a Backup,
        time_us: Option<u64>,
        renames: &'a [(String, String)],
    ) -> LocalBoxFuture<'a, Result<UserRestore>> {
        let point = time_us.map_or(Point::Backup, Point::Time);
        UserRestore::prepare_at(connector, target, backup, (point, time_us.unwrap_or(0)), renames)
    }

    /// The same for the point of a plan, and the time that the plan has reached.
    pub(super) fn prepare_at<'a>(
        connector: &'a Connector,
        target: &'a Target,
        backup: &'a Backup,
        (point, time_us): (Point, u64),
        renames: &'a [(String, String)],
    ) -> LocalBoxFuture<'a, Result<UserRestore>> {
        Box::pin(async move {
            let time_us = (point != Point::Backup).then_some(time_us);
            let earlier = match backup.users {
                Some(_) => None,
                None => Some(earlier_with_users(target, backup, time_us).await?),
            };
            let backup = earlier.as_ref().unwrap_or(backup);
            let name = &backup.name;
            let mut set = backup.users.clone().expect("it was chosen for its users");
            let damaged =
                |error| BackupError::Negative(format!("the backup {name} is damaged: {error}"));
            let mut warnings = Vec::new();
            if earlier.is_some() {
                warnings.push(format!(
                    "the restored backup has no users, so they are those of the earlier backup {name}. Later \
                     changes are missing unless they were archived with `backup-users`, so removed secrets and \
                     permissions may be valid again; check `annulus user list`"
                ));
            }
            if let Some(time_us) = time_us {
                let mut found = user_history::at(target, backup, time_us).await?;
                found.add_stops(stops::load_all(target, backup, &[]).await?.0, backup, time_us);
                if point == Point::Latest {
                    found.choose_newest(time_us);
                }
                warnings.extend(describe_doubts(&found, backup, time_us).map_err(damaged)?);
                set = found.after.unwrap_or(found.before).users;
            }
            let warning = warnings.into_iter().reduce(|all, next| format!("{all}. Also, {next}"));
            let users = set.users().map_err(damaged)?;
            let client = connector.connect(None).await?;
            send::<UsersImported>(&client, &AdminCommand::UserImport(UserSet::default())).await?;
            Ok(UserRestore { set, users, renames: renames.to_vec(), warning })
        })
    }

    /// Adds the users. `restored` lists the restored namespaces by their names in the cluster.
    pub fn apply<'a>(
        self,
        connector: &'a Connector,
        restored: &'a [String],
    ) -> LocalBoxFuture<'a, Result<RestoredUsers>> {
        Box::pin(async move {
            let (mut namespaces, mut omitted_namespaces) = (BTreeMap::new(), Vec::new());
            for (id, name) in &self.set.namespaces {
                let renamed = self.renames.iter().find(|(old, _)| old == name).map(|(_, new)| new);
                match renamed.or(self.renames.is_empty().then_some(name)) {
                    Some(new) if restored.contains(new) => {
                        drop(namespaces.insert(*id, new.clone()))
                    }
                    _ => omitted_namespaces.push(name.clone()),
                }
            }
            let wanted = UserSet { namespaces, ..self.set };
            let client = connector.connect(None).await?;
            let nodes = client.welcome().map(|welcome| welcome.nodes.clone()).unwrap_or_default();
            let present: UserSet = send(&client, &AdminCommand::UserExport).await?;
            let present_users =
                present.users().map_err(|error| BackupError::Failed(error.to_string()))?;
            let UsersImported { added, ca } =
                send(&client, &AdminCommand::UserImport(wanted.clone())).await?;
            let (mut unchanged, mut conflicts) = (Vec::new(), Vec::new());
            let mut enables_authentication = false;
            for user in &self.users {
                if added.contains(&user.name) {
                    enables_authentication |= !user.is_invitation();
                    continue;
                }
                let existing = present_users.iter().find(|it| it.name == user.name);
                match conflict(user, &wanted, existing, &present) {
                    Some(conflict) => conflicts.push(conflict),
                    None => unchanged.push(user.name.clone()),
                }
            }
            Ok(RestoredUsers {
                added,
                unchanged,
                conflicts,
                omitted_namespaces,
                is_ca_new: ca != wanted.ca,
                ca,
                enables_authentication: enables_authentication
                    && present_users.iter().all(User::is_invitation),
                addresses: nodes.into_iter().map(|node| node.address).collect(),
            })
        })
    }
}

/// The ways in which the users may differ from those at the restored time, or revive a secret.
fn describe_doubts(
    found: &UsersAt,
    backup: &Backup,
    time_us: u64,
) -> std::result::Result<Vec<String>, InvalidUserSet> {
    let UsersAt { before, after, .. } = found;
    let (then, mut doubts) = (after.as_ref().unwrap_or(before).users.users()?, Vec::new());
    if let Some(after) = after {
        let earlier = before.users.users()?;
        let changed = then.iter().filter(|it| !earlier.contains(it));
        let changed = changed.chain(earlier.iter().filter(|it| !then.contains(it)));
        let names = BTreeSet::from_iter(changed.map(|it| it.name.as_str()));
        if !names.is_empty() && unix_ms(after.at_us) > unix_ms(time_us) {
            doubts.push(format!(
                "the users are those of {}, when the archive next recorded them. These users had changed since {}, so \
                 they may differ from the restored time: {}",
                format_time(after.at_us),
                format_time(before.at_us),
                Vec::from_iter(names).join(", ")
            ));
        }
    } else {
        let last = match before.at_us == backup.wall().0 {
            true => format!("the backup {}", backup.name),
            false => format_time(before.at_us),
        };
        doubts.push(format!(
            "the archive has not recorded the users up to the restored time, so they are those of {last}. Users and \
             secrets that were removed since then are valid again; check `annulus user list`"
        ));
    }
    let names =
        found.newest.as_ref().map(|it| it.users.users()).transpose()?.map(|it| revoked(&then, &it));
    if let Some(names) = names.filter(|it| !it.is_empty()) {
        doubts.push(format!(
            "a secret of these users is valid again, although the cluster no longer had it at the end of the archive: \
             {}. If it was revoked, remove it with `annulus user drop` or `annulus user rotate`",
            names.join(", ")
        ));
    }
    Ok(doubts)
}

/// For a backup without users, such as a manual one between scheduled ones: the last one before it that has them.
///
/// # Errors
/// There is none, or no `time_us` up to which the archive could bring its users.
async fn earlier_with_users(
    target: &Target,
    backup: &Backup,
    time_us: Option<u64>,
) -> Result<Backup> {
    let listing = Catalog::default().read(target).await?;
    // Backups from before a transfer belong to another cluster with the same ID.
    let since_us = marker::owned_since(target, backup).await?;
    let is_after_transfer = backup.begun_us.is_some_and(|it| it >= since_us);
    let newest_first = listing.of_cluster(&backup.cluster).rev();
    let earlier = newest_first.skip_while(|it| it.entry.name != backup.name).skip(1);
    let mut advice = "choose another backup, or restore only the data".to_owned();
    for summary in earlier.take_while(|it| (it.begun_us >= since_us) == is_after_transfer) {
        let found = manifest::load(target, &summary.entry).await?;
        if found.users.is_some() {
            if time_us.is_some() {
                return Ok(found);
            }
            advice = format!(
                "restore the data without --users, and then the users of an earlier backup with \
                 `--users-only --backup {}`. If later \
                 changes of the users were archived, use `--users-only --at latest` instead",
                found.name
            );
            break;
        }
    }
    Err(BackupError::Negative(format!(
        "cannot restore users: the backup {} was made without `--users` or `backup-users`. Nothing was restored; {advice}",
        backup.name
    )))
}

/// The names of the users who have a permanent secret `then` that is gone or expires `later`.
fn revoked(then: &[User], later: &[User]) -> Vec<String> {
    let is_revoked = |user: &&User| {
        let later = later.iter().find(|it| it.name == user.name);
        later.is_none_or(|later| {
            user.secrets.iter().any(|it| it.until.0 == 0 && !later.secrets.contains(it))
        })
    };
    then.iter().filter(is_revoked).map(|user| user.name.clone()).collect()
}

/// Compares a user of the backup with the cluster's. `existing` is `None` for an invitation, which is not exported, and for a
/// user who was added during the restore.
fn conflict(
    user: &User,
    wanted: &UserSet,
    existing: Option<&User>,
    present: &UserSet,
) -> Option<UserConflict> {
    let secrets = existing.map_or(&[][..], |existing| &existing.secrets);
    let has_other_secret =
        user.secrets.last().is_some_and(|newest| secrets.iter().all(|it| it.hash != newest.hash));
    let no_rights = Rights::default();
    let held = existing.map_or(&no_rights, |existing| &existing.rights);
    let held_on = |name: &str| {
        let is_named = |id: u32| present.namespaces.get(&id).is_some_and(|it| it == name);
        let named = held.namespaces.iter().find(|(id, _)| is_named(id.0));
        let as_admin = if held.include_on_cluster(cluster_right::ADMIN) { right::ALL } else { 0 };
        as_admin | held.everywhere | named.map_or(0, |(_, bits)| *bits)
    };
    let named = user.rights.namespaces.iter();
    let named =
        named.filter_map(|(id, bits)| Some((wanted.namespaces.get(&id.0)?.as_str(), *bits)));
    let mut missing_permissions = Vec::new();
    for (name, bits) in named.chain([("'*'", user.rights.everywhere)]) {
        for (bit, flag) in
            [(right::READ, "--read"), (right::WRITE, "--write"), (right::ADMIN, "--govern")]
        {
            if bits & bit & !held_on(name) != 0 {
                missing_permissions.push(format!("{flag} {name}"));
            }
        }
    }
    use cluster_right::{ADMIN, JOIN, OBSERVE};
    for (bit, flag) in [(OBSERVE, "--observe"), (JOIN, "--join"), (ADMIN, "--admin")] {
        if user.rights.cluster & bit != 0 && !held.include_on_cluster(bit) {
            missing_permissions.push(flag.to_owned());
        }
    }
    (has_other_secret || !missing_permissions.is_empty()).then(|| UserConflict {
        name: user.name.clone(),
        has_other_secret,
        missing_permissions,
    })
}

async fn send<T: DeserializeOwned>(client: &Client, command: &AdminCommand) -> Result<T> {
    let reply = client.admin(command.name(), &command.arguments(), Some(TIMEOUT)).await;
    let reply = reply.map_err(|error| match error {
        Error::Refused { status: Status::UNSUPPORTED, .. } => BackupError::Failed(
            "cannot back up or restore users: the node runs an older version; upgrade it first"
                .to_owned(),
        ),
        Error::MayBeApplied { .. } if command.changes() => {
            BackupError::Uncertain(error.to_string())
        }
        error => backup_error(error),
    })?;
    serde_json::from_str(&reply).map_err(|error| {
        BackupError::Failed(format!("invalid reply to `{}`: {error}", command.name()))
    })
}
