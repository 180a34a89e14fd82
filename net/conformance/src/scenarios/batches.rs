//! Scenarios for batches: splitting, and the outcome of each entry.

use std::collections::BTreeSet;

use annulus_wire::{Opcode, Status};

use crate::check::{Checked, ensure};
use crate::mock::store::{DEFAULT, failure};
use crate::mock::topology::LIMITS;
use crate::session::Session;

/// Writes the values in one batch call, and reads them in another.
fn write_and_read(s: &mut Session<'_>, values: &[String]) -> Checked {
    let keys: Vec<String> = values.iter().map(|_| s.new_key()).collect();
    let (keys, written) = (keys.join(","), " ok".repeat(values.len()));
    s.expect(&format!("put-many {keys} {}", values.join(",")), &format!("ok{written}"))?;
    let found = values.join(" value,");
    s.expect(&format!("get-many {keys},nobody"), &format!("ok value,{found} absent"))
}

pub(super) fn large(s: &mut Session<'_>) -> Checked {
    s.require("rule 36, split a batch within `batch_count_max`");
    let count = 3 * LIMITS.batch_count_max + 1;
    write_and_read(s, &(0..count).map(|index| index.to_string()).collect::<Vec<_>>())?;
    s.require("rule 36, split a batch within `message_size_max`");
    // Two values of half the limit do not fit with their headers, and the largest fits into no batch.
    let limit = LIMITS.message_size_max as usize;
    let sizes = [limit / 2, limit / 2, 1, limit, limit / 3];
    write_and_read(s, &sizes.map(|size| "v".repeat(size)))?;
    s.require("rule 14, send batches with a deadline in the server's clock");
    let writes =
        s.cluster.seen.iter().filter(|it| it.entries.iter().any(|it| it.verb == Opcode::Put));
    ensure!(writes.clone().all(|it| it.is_absolute()), "a batch was sent without ABSOLUTE");
    s.require("rule 36, do not let an invalid entry fail the others");
    s.expect("put-many a,%,b 1,2,3", "ok ok refused ok")?;
    s.expect("get-many a,%,b", "ok value,1 refused value,3")
}

pub(super) fn entries(s: &mut Session<'_>) -> Checked {
    s.require("rule 37, report and retry each entry by its own status");
    let mut refused = BTreeSet::new();
    let outcome = s.run("put-many a,busy,full,lost,b 1,2,3,4,5", |cluster, request| {
        cluster.answer_except(&request, |entry| match &entry.key[..] {
            b"busy" => refused.insert(entry.key.clone()).then_some(failure(Status::BUSY)),
            b"full" => Some(failure(Status::SIBLINGS_FULL)),
            b"lost" => Some(failure(Status::MAY_BE_APPLIED)),
            _ => None,
        });
    });
    outcome?.is("ok ok ok refused perhaps ok")?;

    s.require("rule 37, apply the status of a whole request to all its entries");
    let mut is_first = true;
    let outcome =
        s.run("put-many c,d 1,2", |cluster, request| match std::mem::take(&mut is_first) {
            true => cluster.fail(&request, Status::BUSY),
            false => cluster.answer(&request),
        });
    outcome?.is("ok ok ok")?;
    s.run("put-many e,f 1,2", |cluster, request| cluster.fail(&request, Status::MAY_BE_APPLIED))?
        .is("ok perhaps perhaps")?;

    s.require("rule 37, resend only the entries that were not started");
    for (key, expected) in [("a", 1), ("busy", 2), ("full", 1), ("lost", 1), ("b", 1), ("e", 1)] {
        let count = s.cluster.attempts(key).len();
        ensure!(count == expected, "`{key}` was sent {count} times instead of {expected}");
    }

    s.require("rule 38, keep the order of entries on one key across resends");
    let outcome = s.run("put-many twice,g,twice 1,2,3", |cluster, request| {
        cluster.answer_except(&request, |entry| {
            let is_refused = entry.value == b"1" && refused.insert(entry.key.clone());
            is_refused.then_some(failure(Status::BUSY))
        });
    });
    // A driver that reports errors by key must not claim that nothing was written to this one.
    outcome?.is_one_of(&["ok ok ok ok", "ok not-started ok ok", "ok perhaps ok perhaps"])?;
    s.expect("get twice", "value 3")?;

    s.require("rule 39, repeat a read alone after TOO_BIG in a batch");
    s.cluster.store.set(DEFAULT, b"big", Some(b"6"));
    let outcome = s.run("get-many a,big,huge,b", |cluster, request| {
        cluster.answer_except(&request, |entry| {
            let is_crowded = entry.key == b"big" && request.entries.len() > 1;
            (is_crowded || entry.key == b"huge").then_some(failure(Status::TOO_BIG))
        });
    });
    outcome?.is("ok value,1 value,6 refused value,5")
}
