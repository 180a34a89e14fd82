//! Compares the log targets of all releases with the modules of this build.

use std::collections::BTreeMap;
use std::path::Path;

use tracing::Level;
use tracing_subscriber::filter::Targets;

use super::{check, shown_target, with_moved_targets};

const RECORD: &str = include_str!("../../../../tests/released/log_targets.txt");
/// The crates of the program, with the directories of their root modules.
const CRATES: [(&str, &str); 13] = [
    ("annulus::cli", "src/cli"),
    ("annulus_admin", "src/admin"),
    ("annulus_backup", "cluster/backup/src"),
    ("annulus_client", "net/client/src"),
    ("annulus_cluster", "cluster/src"),
    ("annulus_config", "src/config"),
    ("annulus_engine", "engine/src"),
    ("annulus_model", "engine/model/src"),
    ("annulus_net", "net/src"),
    ("annulus_node", "cluster/node/src"),
    ("annulus_redis", "net/redis/src"),
    ("annulus_server", "src/server"),
    ("annulus_tuning", "tuning/src"),
];

/// Adds the modules in a directory, each with whether it logs.
fn add_modules(parent: &str, dir: &Path, modules: &mut BTreeMap<String, bool>) {
    for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        let module = match path.file_stem().unwrap().to_str().unwrap() {
            "tests" | "released" => continue,
            "lib" => parent.to_owned(),
            name => format!("{parent}::{name}"),
        };
        if path.is_dir() {
            add_modules(&module, &path, modules);
        } else if path.extension().is_some_and(|it| it == "rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            let levels = ["trace", "debug", "info", "warn", "error", "event"];
            modules
                .insert(module, levels.iter().any(|it| code.contains(&format!("tracing::{it}!("))));
        }
    }
}

fn modules() -> BTreeMap<String, bool> {
    let (root, mut modules) =
        (Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."), BTreeMap::new());
    CRATES.iter().for_each(|(name, dir)| add_modules(name, &root.join(dir), &mut modules));
    modules
}

fn filter_of(target: &str) -> Targets {
    with_moved_targets(&check(&format!("off,{target}=info")).unwrap()).parse().unwrap()
}

#[test]
fn every_released_log_target_selects_a_module() {
    let modules = modules();
    let is_lost = |target: &&str| {
        let filter = filter_of(target);
        !modules.keys().any(|module| filter.would_enable(module, &Level::INFO))
    };
    let lost: Vec<&str> =
        RECORD.lines().filter(|it| !it.starts_with('#')).filter(is_lost).collect();
    assert!(lost.is_empty(), "add the new modules of these to MOVED_TARGETS: {lost:#?}");
}

#[test]
fn every_module_that_logs_is_recorded_and_selected_by_its_shown_target() {
    let modules = modules().into_iter().filter_map(|(module, logs)| logs.then_some(module));
    let modules: Vec<String> = modules.collect();
    assert!(modules.len() > 100, "{modules:?}");
    for module in modules {
        let is_recorded = RECORD.lines().any(|line| line == module);
        assert!(is_recorded, "add {module} to tests/released/log_targets.txt");
        assert!(filter_of(&shown_target(&module)).would_enable(&module, &Level::INFO), "{module}");
    }
}
