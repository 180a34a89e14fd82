//! The users of a simulated cluster: one for all clients and operators, and a restricted user whose rights change.
//!
//! Invariant: a node that has heard that a right was taken grants it no more.

use std::collections::BTreeMap;

use annulus_net::login::{Login, SECRET_SIZE};
use annulus_node::commands::change::SchemaChange;
use annulus_node::commands::{Command, Named, UserAdd};
use annulus_node::metadata::compression::Compression;
use annulus_node::metadata::namespaces::Schema;
use annulus_node::metadata::users::{SecretHash, right};

use super::operator::Operator;
use super::{LWW, SimCluster};

/// The user of all others.
pub(crate) const DEFAULT_USER: &str = "everybody";
pub(super) const RESTRICTED: &str = "restricted";

pub(crate) fn login(name: &str) -> Login {
    let (name, secret) = (name.to_owned(), [7; SECRET_SIZE]);
    Login { name, secret, addresses: Vec::new(), authority: None }
}

pub(crate) fn add(name: &str, cluster: &[&str], on_default: &[&str]) -> Command {
    let owned = |words: &[&str]| words.iter().map(|&word| word.to_owned()).collect();
    let hash = SecretHash::of(&login(name).secret).0;
    Command::UserAdd(UserAdd {
        name: name.to_owned(),
        secret_sha256: hash.iter().map(|byte| format!("{byte:02x}")).collect(),
        cluster: owned(cluster),
        namespaces: BTreeMap::from([("default".to_owned(), owned(on_default))]),
        for_ms: 0,
        added_us: 0,
    })
}

/// The schema with both users.
pub(super) fn with_users(schema: Schema) -> Schema {
    let users = [add(DEFAULT_USER, &["admin"], &["read"]), add(RESTRICTED, &[], &["write"])];
    users.into_iter().fold(schema, |schema, user| {
        let added = SchemaChange::Namespaces(user).apply(&schema, Compression::None);
        added.expect("a user can be added").changed.expect("there is one more")
    })
}

/// Whether the restricted user may write.
pub(super) fn restricted_may_write(schema: &Schema) -> bool {
    schema.user(RESTRICTED).is_some_and(|user| user.rights.include(LWW, right::WRITE))
}

impl SimCluster {
    /// Stops the restricted user from beginning writes. Its connection stays open.
    pub fn quiet_restricted_user(&mut self) {
        self.restricted_user().is_quiet = true;
    }

    /// Makes the restricted user send one write now.
    pub fn write_as_restricted_user(&mut self) {
        let (now, mut actions) = (self.now(), Vec::new());
        self.restricted_user().change(now, &mut actions);
        self.grant(&mut actions, now);
    }

    fn restricted_user(&mut self) -> &mut Operator {
        self.operators.iter_mut().find(|it| it.is_restricted).expect("a cluster with users")
    }

    /// Lets an operator give the restricted user the right to write, or take it.
    pub fn change_rights(&mut self, may_write: bool) {
        let drop = Command::UserDrop(Named { name: RESTRICTED.to_owned() });
        let add = add(RESTRICTED, &[], if may_write { &["write"] } else { &["read"] });
        for command in [drop, add] {
            self.change_members(command.name(), command.arguments());
        }
    }
}
