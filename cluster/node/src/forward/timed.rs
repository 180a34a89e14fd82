//! Forwarded writes that state when they were sent, in the receiver's monotonic clock.
//!
//! With that time and the time left, the receiver knows the sender's deadline, however long the message has waited in
//! an outbox, the network or a socket. The sender estimates the receiver's clock from its reports.
//!
//! Invariant: a write that is reported as late has not started, and gets no other reply.

use annulus_engine::model::Instant;
use annulus_net::wire::codec::{Malformed, Reader, Write as _};
use annulus_net::wire::frame::Opcode;

use crate::context::pause::PauseDetector;
use crate::delivery::mesh::EXTENSION_WRITE;
use crate::timeouts::{
    FUTURE_NANOS_MAX, LONG_PAUSE_NANOS_MIN, PAUSE_NANOS_MIN, TRANSMIT_NANOS_PER_BYTE,
};

/// Added to the opcode of a `Forward` whose body begins with a [`Timing`].
pub(crate) const TIMED: u8 = 0x40;
/// The status of a `ForwardDone` whose body is a [`ClockReport`].
pub(crate) const CLOCK_REPORT: u16 = 0xffff;

/// Whether a forwarded request with this opcode writes a key.
pub(crate) fn is_write(opcode: Opcode) -> bool {
    matches!(opcode, Opcode::Put | Opcode::Delete | EXTENSION_WRITE)
}

/// The start of the body of a timed write.
///
/// | offset | size | field        | meaning                                                               |
/// |--------|------|--------------|-----------------------------------------------------------------------|
/// | 0      | 8    | sent_ns      | when it was sent, at the earliest, in the receiver's clock; 0: unknown |
/// | 8      | 1    | wants_report | 1 requests a [`ClockReport`]                                          |
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    pub(crate) sent: Option<Instant>,
    pub(crate) wants_report: bool,
}

impl Timing {
    pub(super) const SIZE: usize = 9;

    pub(crate) fn encode(self) -> [u8; Timing::SIZE] {
        let mut bytes = [u8::from(self.wants_report); Timing::SIZE];
        bytes[..8].copy_from_slice(&self.sent.map_or(0, |it| it.0).to_le_bytes());
        bytes
    }

    /// Splits the body of a timed write.
    pub(crate) fn decode(body: &[u8]) -> Result<(Timing, &[u8]), Malformed> {
        let mut reader = Reader::new(body);
        let sent = Some(Instant(reader.u64()?)).filter(|it| it.0 != 0);
        Ok((Timing { sent, wants_report: reader.u8()? != 0 }, reader.rest()))
    }

    /// The deadline of the write, unless it is late. `left_nanos` is the time that it had when it was sent.
    pub(crate) fn deadline(
        self,
        now: Instant,
        left_nanos: u64,
        write: ForwardedWrite,
        pauses: &PauseDetector,
    ) -> Option<Instant> {
        let sent = self.sent.filter(|it| it.nanos_since(now) <= FUTURE_NANOS_MAX)?.min(now);
        let deadline = sent.after_nanos(left_nanos);
        (now < deadline && !write.has_waited_too_long(now.nanos_since(sent), now, pauses))
            .then_some(deadline)
    }
}

/// What decides how long a forwarded write may wait.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForwardedWrite {
    pub(crate) opcode: Opcode,
    pub(crate) size: usize,
}

impl ForwardedWrite {
    /// Whether its client may have given up before the deadline, which for a Redis client is only the node's default.
    pub(crate) fn has_waited_too_long(
        self,
        waited_nanos: u64,
        now: Instant,
        pauses: &PauseDetector,
    ) -> bool {
        let is_after_pause = pauses.backlog_nanos(now) > 0;
        // The sender executes a refused change itself if its client is still connected.
        let waited_nanos_max = match (self.opcode == EXTENSION_WRITE, is_after_pause) {
            (true, true) => PAUSE_NANOS_MIN,
            (true, false) | (false, true) => LONG_PAUSE_NANOS_MIN,
            (false, false) => LONG_PAUSE_NANOS_MIN + self.size as u64 * TRANSMIT_NANOS_PER_BYTE,
        };
        waited_nanos >= waited_nanos_max
    }
}

/// The receiver's clock when it read a timed write. The reply to the write follows, unless the write is late.
///
/// | offset | size | field    | meaning                         |
/// |--------|------|----------|---------------------------------|
/// | 0      | 8    | clock_ns | the receiver's monotonic clock  |
/// | 8      | 1    | is_late  | 1 if the write has been refused |
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockReport {
    pub(crate) clock: Instant,
    pub(crate) is_late: bool,
}

impl ClockReport {
    pub(crate) fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.put_u64(self.clock.0);
        bytes.put_u8(u8::from(self.is_late));
        bytes
    }

    pub(crate) fn decode(body: &[u8]) -> Result<ClockReport, Malformed> {
        let mut reader = Reader::new(body);
        Ok(ClockReport { clock: Instant(reader.u64()?), is_late: reader.u8()? != 0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_write_is_late_after_a_pause_of_its_sender() {
        let is_late = |opcode, size, waited_ms: u64| {
            let write = ForwardedWrite { opcode, size };
            write.has_waited_too_long(waited_ms * 1_000_000, Instant(0), &PauseDetector::default())
        };
        assert!(
            is_late(EXTENSION_WRITE, 900_000, 1_500) && !is_late(EXTENSION_WRITE, 900_000, 1_400)
        );
        assert!(is_late(Opcode::Put, 900_000, 2_000) && !is_late(Opcode::Put, 16 << 20, 9_000));
    }
}
