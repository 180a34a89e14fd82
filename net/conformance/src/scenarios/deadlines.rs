//! Scenarios for deadlines: the time that requests carry, and the end of calls.

use std::time::Duration;

use annulus_wire::Status;

use crate::check::{Checked, ensure};
use crate::mock::store::failure;
use crate::session::{Session, healthy};

/// Far from the client's timeout and from any default.
const TIMEOUT: Duration = Duration::from_secs(300);
const PAUSE_MS: u32 = 100;
/// For clocks that count whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(5);

/// Checks the time in the first attempt of a call, and in a retry after a pause. Returns whether both were absolute.
fn check_attempts(s: &mut Session<'_>, command: &str, result: &str) -> Checked<bool> {
    let call = s.begin(&format!("{command} timeout={}", TIMEOUT.as_millis()));
    let first = s.next_request()?;
    let time = first.remaining;
    ensure!(
        first.is_absolute() || !time.is_zero(),
        "a call with a timeout of {TIMEOUT:?} sent a request that had no deadline"
    );
    ensure!(
        (TIMEOUT / 2..=TIMEOUT + ROUNDING).contains(&time),
        "a call with a timeout of {TIMEOUT:?} sent a request with {time:?}"
    );
    s.cluster.reply(&first, &failure(Status::BUSY).retry_after(PAUSE_MS).into());
    let second = s.next_request()?;
    let (time, left) = (second.remaining, TIMEOUT - Duration::from_millis(PAUSE_MS.into()));
    ensure!(
        (TIMEOUT / 2..=left + ROUNDING).contains(&time),
        "a retry carried {time:?}, when at most {left:?} remained"
    );
    s.cluster.answer(&second);
    s.finish(call, healthy)?.is(result)?;
    Ok(first.is_absolute() && second.is_absolute())
}

pub(super) fn relative(s: &mut Session<'_>) -> Checked {
    s.require("rule 13, send the time that remains with every attempt");
    check_attempts(s, "get a", "absent")?;
    s.require("rule 13, send at most 71 minutes");
    // In microseconds, this timeout exceeds 32 bits by 33 ms.
    let call = s.begin("get a timeout=4295000");
    let request = s.next_request()?;
    let time = request.remaining;
    ensure!(time > TIMEOUT, "a call with a timeout of 72 minutes sent a request with {time:?}");
    s.cluster.answer(&request);
    s.finish(call, healthy)?.is("absent")?;
    s.require("rule 13, end every call by its deadline");
    s.time_out("get", "")?.0.is("not-started")?;
    let outcome = s.run("get a timeout=250", |cluster, request| {
        cluster.reply(&request, &failure(Status::BUSY).retry_after(3_600_000).into());
    });
    outcome?.is("not-started")
}

pub(super) fn absolute(s: &mut Session<'_>) -> Checked {
    s.require("rule 14, send writes with a deadline in the server's clock");
    for command in ["put a 1", "delete a"] {
        ensure!(check_attempts(s, command, "ok")?, "`{command}` was sent without ABSOLUTE");
    }
    s.require("rule 15, resend with the new estimate after EXPIRED");
    // As when the client's host was suspended.
    s.cluster.clock_jump += Duration::from_secs(3600);
    ensure!(check_attempts(s, "put a 2", "ok")?, "the write was resent without ABSOLUTE");
    Ok(())
}
