//! Checks the configuration of the systemd service with the user, limits and sandbox of that service, by running
//! `doctor` again in a temporary unit. As before a start, the unit gives `/var/lib/annulus` to that user.
//!
//! Invariant: on a host with the service, a report says whose permissions it has checked.

use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use annulus_tuning::findings::{Finding, Grade};

use crate::cli::arguments::DoctorArguments;
use crate::cli::output::{Output, finish};
use crate::cli::systemd::unit::{NAME, ServiceUnit};
use crate::cli::{Exit, Outcome};
use crate::config::Flags;

/// Set in the temporary unit.
const MARKER: &str = "ANNULUS_DOCTOR_AS_SERVICE";

/// Which process makes the checks.
pub(super) enum Checker {
    /// The temporary unit has made them, and its report is printed.
    Unit(Outcome),
    /// This process, which adds the finding to its report.
    Caller(Option<Finding>),
}

/// Whether this process runs in the temporary unit.
pub(super) fn is_inside() -> bool {
    std::env::var_os(MARKER).is_some()
}

/// Runs the checks as the service, if the arguments are those of the service.
pub(super) fn delegate(arguments: &DoctorArguments) -> Checker {
    if is_inside() {
        return caller(
            Grade::Good,
            format!("checked with the user, limits and sandbox of {NAME}"),
            "",
        );
    }
    let Some(unit) = ServiceUnit::load() else { return Checker::Caller(None) };
    let unchecked = |remedy: &str| {
        caller(
            Grade::Costly,
            format!("checked with your permissions and limits, not those of {NAME}"),
            remedy,
        )
    };
    let by_hand = "to check at least its permissions, run this command with `sudo -u annulus`";
    let Some((file, mut command)) = unit.config_file().zip(command_for(&unit)) else {
        return unchecked(by_hand);
    };
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let is_root = Path::new("/proc/self").metadata().is_ok_and(|it| it.uid() == 0);
    if !is_root
        || arguments.config.as_deref().map(real) != Some(real(&file))
        || arguments.flags != Flags::default()
    {
        return unchecked(&format!(
            "to check the service, run `sudo annulus doctor --config {}`",
            file.display()
        ));
    }
    let Ok(ran) = command.args(arguments.json.then_some("--json")).output() else {
        return unchecked(by_hand);
    };
    match ran.status.code() {
        // `systemd-run` itself has failed, and has printed why.
        Some(1) if ran.stdout.is_empty() => unchecked(by_hand),
        Some(0) => Checker::Unit(relay(&ran.stdout, Exit::Success)),
        Some(1) => Checker::Unit(relay(&ran.stdout, Exit::Negative)),
        _ => caller(
            Grade::Fatal,
            format!("the checks cannot run with the settings of {NAME} ({})", ran.status),
            "correct the error that is printed above, or in `journalctl -t annulus-doctor`",
        ),
    }
}

/// The command of the service, with `doctor` in place of `serve`.
fn command_for(unit: &ServiceUnit) -> Option<Command> {
    let mut words = unit.command()?;
    "doctor".clone_into(words.iter_mut().find(|it| *it == "serve")?);
    let mut command = Command::new("systemd-run");
    command.args([
        "--quiet",
        "--wait",
        "--pipe",
        "--collect",
        "--property=SyslogIdentifier=annulus-doctor",
    ]);
    command.args(unit.context()?.iter().map(|it| format!("--property={it}")));
    command.arg(format!("--setenv={MARKER}=1")).arg("--").args(words).stderr(Stdio::inherit());
    Some(command)
}

fn caller(grade: Grade, fact: String, remedy: &str) -> Checker {
    Checker::Caller(Some(Finding { area: "service", grade, fact, remedy: remedy.to_owned() }))
}

fn relay(report: &[u8], exit: Exit) -> Outcome {
    let mut output = Output::stdout();
    let written = output.write_all(report);
    finish(output, written)?;
    Ok(exit)
}
