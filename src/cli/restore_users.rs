//! `annulus restore --users` and `--users-only`: restores users, and tells the operator what clients must change.
//!
//! Invariant: a user of the backup whose login or permissions were not restored is named on stderr, and the exit code is 1.

use annulus_backup::Connector;
use annulus_backup::internal::prepare_users;
use annulus_backup::manifest::{self, Backup};
use annulus_backup::plan::{RestoreOptions, plan};
use annulus_backup::selection::Point;
use annulus_backup::target::Target;
use annulus_backup::users::{RestoredUsers, UserRestore};
use serde_json::{Value, json};

use crate::cli::arguments::{RestoreArguments, Server};
use crate::cli::login::are_local;
use crate::cli::output::{Output, finish, many, print_error};
use crate::cli::user::login_addresses;
use crate::cli::{Exit, Failure, Outcome, remote};

/// The users' part of the result of a restore.
pub(super) struct UserReport {
    /// The field `users` of the JSON output; null if users were not requested.
    pub(super) document: Value,
    pub(super) exit: Exit,
}

/// `--users-only`.
pub(super) async fn run_alone(
    connector: &Connector,
    target: &Target,
    options: &RestoreOptions,
    arguments: &RestoreArguments,
) -> Outcome {
    let renames = &options.namespaces;
    let (prepared, namespaces, backup) = if options.point == Point::Backup {
        let backup = manifest::find(target, arguments.backup.as_deref()).await?;
        let namespaces = selected_namespaces(&backup, renames)?;
        (UserRestore::prepare(connector, target, &backup, None, renames).await?, namespaces, backup)
    } else {
        let plan = plan(target, options).await?;
        (
            prepare_users(connector, target, &plan, options).await?,
            plan.namespace_names(),
            plan.backup,
        )
    };
    let report = apply(prepared, connector, &backup, &namespaces, &arguments.server).await?;
    let mut output = Output::stdout();
    if arguments.server.json || !output.is_terminal() {
        let printed = output.json(&json!({ "backup": backup.name, "users": report.document }));
        finish(output, printed).map_err(Failure::after_change)?;
    }
    Ok(report.exit)
}

/// Ends a restore of the `restored` namespaces: adds the users if they were requested, else mentions that the backup has some.
pub(super) async fn after_data(
    prepared: Option<UserRestore>,
    connector: &Connector,
    backup: &Backup,
    restored: &[String],
    server: &Server,
) -> Result<UserReport, Failure> {
    if let Some(prepared) = prepared {
        return apply(prepared, connector, backup, restored, server).await;
    }
    let count = backup.users.as_ref().and_then(|set| set.users().ok()).map_or(0, |it| it.len());
    if count > 0 {
        print_error(&format!(
            "the backup also contains {}, not restored without --users: to add them now, {}",
            many(count, "user"),
            retry_advice(backup)
        ));
    }
    Ok(UserReport { document: Value::Null, exit: Exit::Success })
}

fn retry_advice(backup: &Backup) -> String {
    format!(
        "run the command again with the same --at and --ns, and with `--users-only --backup {}`",
        backup.name
    )
}

/// The names that the selected namespaces have in the cluster.
fn selected_namespaces(
    backup: &Backup,
    renames: &[(String, String)],
) -> Result<Vec<String>, Failure> {
    if renames.is_empty() {
        return Ok(backup.namespaces.iter().map(|it| it.name.clone()).collect());
    }
    for (index, (name, new_name)) in renames.iter().enumerate() {
        if renames[..index].iter().any(|(other, new)| other == name || new == new_name) {
            return Err(Failure::usage(format!(
                "--ns {name}={new_name}: each namespace can be listed only once"
            )));
        }
        if backup.namespaces.iter().all(|it| it.name != *name) {
            return Err(Failure::negative(format!("the backup has no namespace `{name}`")));
        }
    }
    Ok(renames.iter().map(|(_, new_name)| new_name.clone()).collect())
}

/// Adds the users, with permissions on the `restored` namespaces, and reports the result on stderr.
async fn apply(
    prepared: UserRestore,
    connector: &Connector,
    backup: &Backup,
    restored: &[String],
    server: &Server,
) -> Result<UserReport, Failure> {
    let given = remote::addresses(&server.addr)?;
    let warning = prepared.warning.clone();
    let result = prepared.apply(connector, restored).await.map_err(|error| {
        let Failure { exit, message, .. } = error.into();
        let advice = retry_advice(backup);
        let what = format!(
            "restoring the users failed: {message}. Restored data is kept. Correct the cause (--ns selects the namespaces \
             whose permissions are restored), then {advice}"
        );
        Failure::new(exit, what)
    })?;
    let addresses = login_addresses(result.addresses.clone(), given);
    let ca = result.ca.as_ref().filter(|_| !are_local(&addresses));
    let login_suffix = addresses.join(",") + &ca.map(|ca| format!("/?ca={ca}")).unwrap_or_default();
    report(&result, &login_suffix);
    if let Some(warning) =
        warning.filter(|_| !result.added.is_empty() || result.unchanged.is_empty())
    {
        print_error(&format!("warning: {warning}"));
    }
    let conflicts: Vec<&str> = result.conflicts.iter().map(|it| it.name.as_str()).collect();
    Ok(UserReport {
        exit: if conflicts.is_empty() { Exit::Success } else { Exit::Negative },
        document: json!({
            "added": result.added,
            "unchanged": result.unchanged,
            "conflicts": conflicts,
            "omitted_namespaces": result.omitted_namespaces,
            "login_suffix": login_suffix,
            "ca": result.ca,
        }),
    })
}

fn report(result: &RestoredUsers, login_suffix: &str) {
    let (added, existing) = (result.added.len(), result.unchanged.len() + result.conflicts.len());
    print_error(&format!("added {}; {existing} existed already", many(added, "user")));
    if added > 0 {
        print_error(&format!(
            "restored users keep their secrets. In each login, the text after `@` must be `{login_suffix}`"
        ));
    }
    if let Some(ca) = result.ca.as_ref().filter(|_| added > 0 && result.is_ca_new) {
        print_error(&format!(
            "the certificate authority is not the one of the backed-up cluster: replace `ca=` in logins with `ca={ca}`, and \
             CA files of clients with the output of `annulus cert ca`"
        ));
    }
    if result.enables_authentication {
        print_error(
            "these are the first users: from now on every client needs a login. `annulus login --data-dir DIR` on a node \
             gives you all permissions",
        );
    }
    if !result.omitted_namespaces.is_empty() {
        let names = result.omitted_namespaces.join(", ");
        print_error(&format!(
            "permissions on namespaces outside this restore were left out: {names}"
        ));
    }
    for conflict in &result.conflicts {
        let name = &conflict.name;
        if conflict.has_other_secret {
            print_error(&format!(
                "user {name} exists with another secret and was not changed. To restore the backup's login, run \
                 `annulus user drop {name}`, then restore with --users-only and the same --at and --ns"
            ));
        }
        if !conflict.missing_permissions.is_empty() {
            print_error(&format!(
                "user {name} exists with fewer permissions than in the backup and was not changed. To add them, run \
                 `annulus user grant {name} {}`",
                conflict.missing_permissions.join(" ")
            ));
        }
    }
}
