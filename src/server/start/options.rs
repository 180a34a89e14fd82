//! What the options of a node mean for its start.

use annulus_config::cluster_name;
use annulus_node::metadata::members::Members;
use annulus_node::start::{Formation, Name, Options, Position};

use crate::error::NodeError;
use crate::node::Node;

/// The options as [`annulus_node::start::decide`] takes them, without a request.
pub(super) fn of(node: &Node) -> Options {
    let (config, settings) = (node.config(), &node.settings);
    let position = match contacts(node).first() {
        None => Position::Only,
        Some(first) if *first == node.client_address() => Position::First,
        Some(_) => Position::Other,
    };
    let formation = match settings.cluster_secret_file() {
        Some(_) if settings.cluster_name().is_some() => Formation::Named(position),
        Some(_) if !lists_own_peer_address(node) => Formation::Secret(position),
        _ if position == Position::Only => Formation::Alone,
        _ if lists_own_peer_address(node) => Formation::List,
        _ if settings.may_bootstrap() => Formation::JoinOrCreate,
        _ => Formation::Join,
    };
    Options { formation, is_standalone: config.standalone, request: None }
}

/// Whether `join` is a bootstrap list.
pub(super) fn lists_own_peer_address(node: &Node) -> bool {
    let config = node.config();
    !config.join.is_empty()
        && Members::names(&config.join, node.peer_address(), config.advertise.as_deref())
}

/// The addresses in `join`.
pub(super) fn contacts(node: &Node) -> Vec<String> {
    let entries = node.config().join.iter();
    entries
        .map(|it| it.split_once('@').map_or(it.as_str(), |(address, _)| address).to_owned())
        .collect()
}

/// Compares the cluster name of a directory or of another node with the option.
pub(super) fn compare_name(node: &Node, name: Option<&str>) -> Name {
    match node.settings.cluster_name().zip(name) {
        Some((own, name)) if own == name => Name::Same,
        Some(_) => Name::Other,
        None => Name::Unknown,
    }
}

/// Records the option `cluster-name` in the data directory.
pub(super) fn store_name(node: &Node) -> Result<(), NodeError> {
    let dir = &node.config().data_dir;
    cluster_name::store(dir, node.settings.cluster_name().as_deref())
        .map_err(NodeError::file(&dir.join(cluster_name::FILE_NAME)))
}
