//! `annulus serve`: reads the configuration, starts the log, then runs `crate::server`.
//!
//! Invariant: stdout has only the ready line, so logs go to stderr. After the log has started, nothing here
//! writes to either except through it.

use annulus_config::internal::{DRIVE_TABLE_NAME, shard_dir_name};
use annulus_engine::driver::descriptors::raise_limit;
use annulus_engine::driver::probe_backend;
use annulus_net::login::LOGIN_SCHEME;
use annulus_tuning::host::Host;

use crate::cli::arguments::ServeArguments;
use crate::cli::pre_stop::exit_lock;
use crate::cli::systemd::volumes;
use crate::cli::{Exit, Failure, Outcome};
use crate::config::Config;
use crate::logging;
use crate::server::Source;
use annulus_config::{cluster_secret, data_dirs};

pub(super) fn run(arguments: ServeArguments) -> Outcome {
    if std::env::args().any(|argument| argument.contains(LOGIN_SCHEME)) {
        return Err(Failure::usage(
            "an invitation is a secret, and other users of this host can see command-line \
             arguments; pass it in the environment variable ANNULUS_JOIN. Revoke this invitation \
             with `annulus user drop`, and create a new one",
        ));
    }
    let source = Source { given: arguments.flags, file: arguments.config };
    let flags = source.given.clone().over_file(source.file.as_deref()).map_err(Failure::usage)?;
    let host = Host::probe();
    let mut config = Config::resolve(flags.clone(), &host).map_err(Failure::of_option)?;
    config.accept_loss = arguments.accept_loss;
    config.standalone = arguments.standalone;
    config.speak_next = arguments.speak_next;
    if std::env::var_os("NOTIFY_SOCKET").is_some() {
        await_volumes(&config)?;
    }
    // Only a first start needs the file, but a mistake must not stay hidden until a disk is lost.
    if let Some(file) = &flags.cluster_secret_file {
        cluster_secret::read(file).map_err(|error| Failure::of_option(error.to_string()))?;
    }
    crate::server::ignore_signals();
    if let Some(file) = &config.audit_log {
        logging::audit_to(file).map_err(Failure::of_option)?;
    }
    logging::start(&config.log_level, config.log_format).map_err(Failure::of_option)?;
    // Child processes get the old limit again: see `server/watch/hook.rs`.
    match raise_limit() {
        Ok(raised) => config.open_files = Some(raised.now),
        Err(error) => tracing::warn!(%error, "cannot raise the limit on open files"),
    }
    flags.io.unwrap_or_default().select();
    // The shards report a refusal.
    let io = probe_backend().map_or("uring", |backend| backend.name());
    // An absolute path, so that the log entry is useful from any directory.
    let primary = data_dirs::primary(&config.data_dir);
    let data_dir = std::path::absolute(&primary).unwrap_or(primary);
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        commit = crate::config::version::commit(),
        io,
        data_dir = %data_dir.display(),
        options = Config::differences(&flags, &host),
        "starting"
    );
    // Started in another directory, a node would seem to have lost its data.
    let place = data_dir.display();
    data_dirs::warning(&config.data_dir).iter().for_each(|warning| tracing::warn!("{warning}"));
    match [&shard_dir_name(0), DRIVE_TABLE_NAME].iter().any(|name| data_dir.join(name).exists()) {
        true => tracing::info!("opening the store in {place}"),
        false => tracing::info!("creating a new, empty store in {place}"),
    }
    // The node did not start, or stopped after a failure that it has logged.
    if crate::server::serve_until_exit(config, source).is_err() {
        return Ok(Exit::NotStarted);
    }
    exit_lock::wait_for_hook(&data_dir);
    Ok(Exit::Success)
}

fn await_volumes(config: &Config) -> Result<(), Failure> {
    let dirs = data_dirs::split(&config.data_dir);
    volumes::wait(&dirs).map_err(|missing| Failure::new(Exit::NotStarted, missing.to_string()))?;
    // The working directory may now be hidden under its volume.
    match std::env::current_dir().and_then(std::env::set_current_dir) {
        Err(error) if dirs.iter().any(|dir| dir.is_relative()) => Err(Failure::new(
            Exit::NotStarted,
            format!("cannot open the working directory: {error}"),
        )),
        _ => Ok(()),
    }
}
