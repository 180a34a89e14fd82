//! Describes the build for the ledger, whose instruction counts are comparable only between equal builds.

use std::env;
use std::path::Path;
use std::process::Command;

fn main() {
    let variable = |name| env::var(name).unwrap_or_default();
    // `PROFILE` does not distinguish a profile from the one that it inherits from.
    let out_dir = variable("OUT_DIR");
    let builds = Path::new(&out_dir).ancestors().find(|it| it.ends_with("build"));
    let directory = builds.and_then(Path::parent).and_then(Path::file_name);
    let profile = match directory.and_then(|name| name.to_str()) {
        Some("debug") | None => "dev",
        Some(name) => name,
    };
    let version = Command::new(variable("RUSTC")).arg("--version").output().expect("rustc runs");
    let mut build = vec![
        String::from_utf8_lossy(&version.stdout).trim().to_owned(),
        variable("TARGET"),
        format!("opt-level {}", variable("OPT_LEVEL")),
    ];
    let flags = variable("CARGO_ENCODED_RUSTFLAGS");
    build.extend(flags.split('\x1f').filter(|flag| !flag.is_empty()).map(str::to_owned));
    // These change what is inlined.
    let prefix = format!("CARGO_PROFILE_{}", profile.to_uppercase());
    let settings = ["CODEGEN_UNITS", "INCREMENTAL", "LTO"].map(|it| format!("{prefix}_{it}"));
    for name in settings.iter().map(String::as_str).chain(["CARGO_INCREMENTAL"]) {
        println!("cargo::rerun-if-env-changed={name}");
        build.extend(env::var(name).map(|value| format!("{name}={value}")));
    }
    println!("cargo::rustc-env=LEDGER_PROFILE={profile}");
    println!("cargo::rustc-env=LEDGER_BUILD={}", build.join(", "));
}
