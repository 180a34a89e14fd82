//! What `log-level` may be.
//!
//! Invariant: a text that passes means something: `EnvFilter` alone takes any word for the name of a
//! module, and logs nothing then.

/// Modules that log something, by the first part of their path.
const CRATES: [&str; 8] = [
    "annulus",
    "annulus_engine",
    "annulus_net",
    "annulus_redis",
    "annulus_cluster",
    "annulus_node",
    "annulus_backup",
    "annulus_tuning",
];
const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
/// Log targets of the releases before the division into crates, each with a later name of its module. The oldest come first.
const EARLY_TARGETS: &[(&str, &str)] = &[
    ("annulus::pump", "annulus::shard"),
    ("annulus::pump::replication", "annulus::replication"),
    ("annulus::replication::absent", "annulus::replication::rebalance::absent"),
    ("annulus::replication::coordinate", "annulus::replication::coordinator"),
    ("annulus::replication::exchange", "annulus::replication::anti_entropy"),
    ("annulus::replication::keys", "annulus::replication::linearizable"),
    ("annulus::replication::refill", "annulus::replication::streaming::rebuild"),
    ("annulus::replication::registers", "annulus::replication::proposer"),
    ("annulus::replication::repair", "annulus::replication::streaming::repair"),
    ("annulus::replication::split", "annulus::replication::rebalance::split"),
    ("annulus::replication::sync", "annulus::replication::streaming::catch_up"),
    ("annulus::serve", "annulus::server"),
    ("annulus_engine::recover", "annulus_engine::shard::recover"),
    ("annulus_engine::shard::replicas", "annulus_engine::replicas"),
    ("annulus::backup", "annulus_backup"),
    ("annulus::commands", "annulus_node::commands"),
    ("annulus::metadata", "annulus_node::metadata"),
    ("annulus::metrics", "annulus_node::metrics"),
    ("annulus::replication", "annulus_node::replication"),
    ("annulus::replication::gossip", "annulus_node::replication::membership"),
    ("annulus::replication::proposer", "annulus_node::replication::consensus"),
    ("annulus::server::shard", "annulus_server::thread"),
    ("annulus::shard", "annulus_node::event_loop"),
    ("annulus::shard", "annulus_node::frontend"),
    ("annulus::shard::context", "annulus_node::context"),
    ("annulus::shard::revive", "annulus_node::event_loop::reopen"),
];

/// Log targets of later releases, each with a module to which its code has moved. The oldest come first.
const MOVED_TARGETS: &[(&str, &str)] = &[
    ("annulus_node::replication::handover", "annulus_node::replication::anti_entropy::handover"),
    ("annulus_node::replication::streaming", "annulus_node::replication::anti_entropy::streaming"),
    ("annulus_node::replication::recovery", "annulus_node::replication::commands::recovery"),
    (
        "annulus_node::replication::redis_options",
        "annulus_node::replication::commands::redis_options",
    ),
    ("annulus_node::replication::stop", "annulus_node::replication::commands::stop"),
    ("annulus_node::replication::clock", "annulus_node::replication::membership::clock"),
    ("annulus_node::replication::consensus", "annulus_node::replication::membership::consensus"),
    ("annulus_node::replication::rebalance", "annulus_node::replication::membership::rebalance"),
    ("annulus_node::replication::settings", "annulus_node::replication::membership::settings"),
    ("annulus_node::replication::coordinator", "annulus_node::replication::requests::coordinator"),
    ("annulus_node::replication::feed", "annulus_node::replication::requests::feed"),
    (
        "annulus_node::replication::linearizable",
        "annulus_node::replication::requests::linearizable",
    ),
    ("annulus_backup::archive", "annulus_backup::heads"),
    ("annulus_engine::driver::ring", "annulus_engine::driver::uring"),
    ("annulus_backup::source", "annulus_backup::table"),
    ("annulus_server::node::replacement", "annulus_node::lifecycle::replacement"),
    ("annulus_server::start::drives::loss", "annulus_node::lifecycle::replacement"),
    ("annulus_node::replication", "annulus_node::event_loop::services"),
    ("annulus_node::replication::commands", "annulus_node::operator"),
    ("annulus_node::replication::anti_entropy", "annulus_node::anti_entropy"),
    ("annulus_node::replication::forward", "annulus_node::forward"),
    ("annulus_node::replication::membership", "annulus_node::membership"),
    ("annulus_node::replication::replica", "annulus_node::replica"),
    ("annulus_node::replication::requests", "annulus_node::requests"),
    ("annulus_node::requests::coordinator::scan", "annulus_node::requests::scan"),
    ("annulus_node::requests::coordinator::operations", "annulus_node::requests::quorum"),
    ("annulus_node::requests::coordinator::read", "annulus_node::requests::quorum::read"),
    ("annulus_node::context::peers", "annulus_node::peers"),
    ("annulus_node::context::groups", "annulus_node::accounting::groups"),
    ("annulus_node::context::timing", "annulus_node::accounting::timing"),
    ("annulus_node::frontend::native", "annulus_node::native"),
    ("annulus_node::frontend::redis", "annulus_node::redis"),
    ("annulus_node::frontend::slow_readers", "annulus_node::event_loop::slow_readers"),
    ("annulus_node::redis::script", "annulus_redis::script"),
    ("annulus_node::redis::transaction", "annulus_node::redis::connection::transaction"),
];

/// Log targets that the log still shows, each with the module that contains its code. The first match applies.
const KEPT_TARGETS: [(&str, &str); 28] = [
    ("annulus::admin", "annulus_admin"),
    ("annulus::logging", "annulus_config::logging"),
    ("annulus::server::addresses", "annulus_server::node::addresses"),
    ("annulus::server::admission", "annulus_server::start::roll_call"),
    ("annulus::server::archive", "annulus_server::backup::archive"),
    ("annulus::server::backups", "annulus_server::backup::schedule"),
    ("annulus::server::bootstrap", "annulus_server::start::bootstrap"),
    ("annulus::server::certificates", "annulus_server::tls::certificates"),
    ("annulus::server::claim", "annulus_server::start::claim"),
    ("annulus::server::conflict", "annulus_server::node::conflict"),
    ("annulus::server::directory", "annulus_server::start::directory"),
    ("annulus::server::disk_probe", "annulus_server::watch::disk_probe"),
    ("annulus::server::downtime", "annulus_server::node::downtime"),
    ("annulus::server::exclusion", "annulus_server::node::exclusion"),
    ("annulus::server::hook", "annulus_server::watch::hook"),
    ("annulus::server::join", "annulus_server::start::join"),
    ("annulus::server::leases", "annulus_server::backup::leases"),
    ("annulus::server::monitor", "annulus_server::node::monitor"),
    ("annulus::server::outdated_backup", "annulus_server::backup::outdated"),
    ("annulus::server::replacement", "annulus_server::node::replacement"),
    ("annulus::server::replacement", "annulus_node::lifecycle::replacement"),
    ("annulus::server::retire", "annulus_server::start::retire"),
    ("annulus::server::scale", "annulus_server::watch::scale"),
    ("annulus::server::security", "annulus_server::tls::security"),
    ("annulus::server::unattended", "annulus_server::start::formation"),
    ("annulus::server::unattended::confirmation", "annulus_server::start::confirmation"),
    ("annulus::server::unattended::recycle", "annulus_server::start::recycle"),
    ("annulus::server", "annulus_server"),
];

fn is_level(text: &str) -> bool {
    // By their numbers too: 0 is off, 5 is trace.
    let is_number = text.len() == 1 && text.parse::<usize>().is_ok_and(|it| it < LEVELS.len());
    is_number || LEVELS.iter().any(|level| level.eq_ignore_ascii_case(text))
}

fn is_ours(module: &str) -> bool {
    CRATES.contains(&module.split("::").next().unwrap_or_default())
}

fn is_path(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "_:-.".contains(c))
}

/// Why a text is not a valid `log-level`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LevelError {
    /// One part of the list is neither a level nor a module with a level.
    #[error(
        "invalid log-level `{}`: expected error, warn, info, debug, trace, off or MODULE=LEVEL, for example \
         info,annulus_engine=debug",
        .0.escape_debug()
    )]
    InvalidPart(String),
    #[error("log-level: {0}")]
    Filter(#[from] tracing_subscriber::filter::ParseError),
}

/// The released functions of the log and the configuration return text.
impl From<LevelError> for String {
    fn from(error: LevelError) -> String {
        error.to_string()
    }
}

/// Checks the option's text; gives it back without blanks.
///
/// # Errors
/// The first part that is wrong, with what is allowed.
pub(crate) fn check(text: &str) -> Result<String, LevelError> {
    let mut parts = Vec::new();
    for part in text.split(',').map(str::trim) {
        let means_something = match part.split_once('=') {
            Some((module, level)) => is_path(module.trim()) && is_level(level.trim()),
            None => is_level(part) || is_ours(part) && is_path(part),
        };
        if !means_something {
            return Err(LevelError::InvalidPart(part.to_owned()));
        }
        parts.push(part.replace(' ', ""));
    }
    Ok(parts.join(","))
}

/// Adds a directive for the current module to each directive that names a module of an earlier release. `text` has
/// passed [`check`].
pub(super) fn with_moved_targets(text: &str) -> String {
    let mut added = Vec::new();
    for directive in text.split(',') {
        let (module, level) = directive.split_at(directive.find('=').unwrap_or(directive.len()));
        let mut names = vec![module.to_owned()];
        for (old, new) in EARLY_TARGETS.iter().chain(&KEPT_TARGETS).chain(MOVED_TARGETS) {
            let renamed = |name: &String| match name.strip_prefix(old) {
                Some(rest) => Some(format!("{new}{rest}")),
                None => {
                    (old.starts_with(name) && !new.starts_with(name)).then(|| (*new).to_owned())
                }
            };
            names.extend(Vec::from_iter(names.iter().filter_map(renamed)));
        }
        added.extend(names[1..].iter().map(|name| (module.len(), format!("{name}{level}"))));
    }
    // Of two directives for one module the last applies: that of the longer old name, or the one that the user wrote.
    added.sort_by_key(|(len, _)| *len);
    let added = added.iter().map(|(_, directive)| directive.as_str());
    added.chain([text]).collect::<Vec<_>>().join(",")
}

/// The target that the log shows for a module.
pub(super) fn shown_target(module: &str) -> String {
    let kept = |(old, new): (&str, &str)| Some(format!("{old}{}", module.strip_prefix(new)?));
    KEPT_TARGETS.into_iter().find_map(kept).unwrap_or_else(|| module.to_owned())
}

/// Modules in a text that passed which log nothing, because they are not of this program.
pub(super) fn unknown_modules(text: &str) -> Vec<&str> {
    let modules = text.split(',').filter_map(|part| part.split_once('=')).map(|(module, _)| module);
    modules.filter(|module| !is_ours(module)).collect()
}

#[cfg(test)]
mod released;

#[cfg(test)]
mod tests {
    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    use super::*;

    #[test]
    fn filter_matches_levels_and_modules() {
        for text in [
            "info",
            "WARN",
            "3",
            "off",
            "info,annulus_engine::compaction=debug",
            "info, annulus_engine = debug",
            "annulus_net",
            "warn,hyper=info",
        ] {
            let checked = check(text).unwrap();
            assert!(!checked.contains(' '));
            tracing_subscriber::EnvFilter::try_new(&checked).unwrap();
        }
        assert_eq!(unknown_modules("warn,hyper=info,annulus=debug"), ["hyper"]);
    }

    #[test]
    fn targets_of_earlier_releases_select_the_moved_modules() {
        let logs_debug = |text: &str, target: &str| {
            let targets: Targets = with_moved_targets(&check(text).unwrap()).parse().unwrap();
            targets.would_enable(target, &Level::DEBUG)
        };
        let (membership, clock) = ("annulus_node::membership", "annulus_node::membership::clock");
        let rebalance = "annulus_node::membership::rebalance::places";
        let read = "annulus_node::requests::quorum::read";
        for (text, target, expected) in [
            ("info,annulus=debug", clock, true),
            ("info,annulus::replication=debug", clock, true),
            ("info,annulus::replication", membership, true),
            ("info,annulus::replication=debug", "annulus_node::event_loop", false),
            ("info,annulus::replication::gossip=debug", membership, true),
            ("info,annulus::replication::gossip=debug", read, false),
            ("off,annulus_node::replication::coordinator=debug", read, true),
            ("off,annulus_node::replication=debug", "annulus_node::event_loop::services", true),
            ("off,annulus_node::context=debug", "annulus_node::accounting::timing", true),
            ("annulus::replication::gossip=warn,annulus::replication=debug", membership, false),
            ("annulus_node::replication=warn,annulus::replication=debug", clock, false),
            ("info,annulus::shard=debug", "annulus_node::context", true),
            ("off,annulus_node=debug", "annulus_redis::script::interpreter", true),
            ("off,annulus_node::frontend=debug", "annulus_redis::script::interpreter", true),
            ("off,annulus_node::replication::rebalance=debug", rebalance, true),
            ("off,annulus::replication::rebalance=debug", rebalance, true),
            ("off,annulus::pump::replication=debug", rebalance, true),
            ("debug,annulus_node::replication::rebalance=warn", rebalance, false),
            ("info,annulus_node::replication::rebalance=debug", membership, false),
            (
                "info,annulus::shard::connections=debug",
                "annulus_node::event_loop::connections",
                true,
            ),
            ("info,annulus::server::shard=debug", "annulus_server::thread::turn", true),
            ("info,annulus::server::links=debug", "annulus_server::links", true),
            ("info,annulus::server::links=debug", "annulus_server::join", false),
            ("info,annulus::backup=debug", "annulus_backup::create", true),
        ] {
            assert_eq!(logs_debug(text, target), expected, "{text}: {target}");
        }
        assert_eq!(shown_target("annulus_server::links"), "annulus::server::links");
        assert_eq!(with_moved_targets("info,annulus=debug"), "info,annulus=debug");
        assert!(unknown_modules("annulus_node=debug,annulus_backup=debug").is_empty());
    }

    #[test]
    fn invalid_filter_error_lists_the_allowed_values() {
        for text in
            ["", "loud", "warning", "verbose", "6", "info;debug", "info,", "annulus=loud", "=info"]
        {
            let error = check(text).unwrap_err().to_string();
            assert!(error.contains("error, warn, info, debug, trace"), "{text}: {error}");
        }
    }
}
