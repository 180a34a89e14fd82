//! Writes the results of a run to the files that `--hdr` and `--html` name.

use std::path::Path;

use super::{Failed, Measurement, RunArgs, command_line, usage_error};
use crate::page::{self, Run};

pub(super) fn write_files(args: &RunArgs, measured: &Measurement) -> Result<(), Failed> {
    let Measurement { report, summary, began, .. } = measured;
    let named = |path: &Path, what: &dyn std::fmt::Display| {
        usage_error(format!("{}: {what}", path.display()))
    };
    if let Some(path) = &args.hdr {
        std::fs::write(path, report.hdr_text()).map_err(|error| named(path, &error))?;
    }
    if let Some(path) = &args.html {
        let (mut runs, mut notes) =
            if args.add && path.exists() { runs_on(path)? } else { Default::default() };
        notes.resize(runs.len(), Vec::new());
        runs.push(Run::new(report, summary, command_line(), began.clone()));
        notes.push(measured.notes());
        let page = page::render_with_notes(&runs, &notes);
        std::fs::write(path, page).map_err(|error| named(path, &error))?;
    }
    Ok(())
}

/// The runs on an existing page, and their notes.
fn runs_on(path: &Path) -> Result<(Vec<Run>, Vec<page::Notes>), Failed> {
    const PAGE_SIZE_MAX: usize = 64 << 20;
    let text = std::fs::File::open(path)
        .and_then(|file| annulus_net::bounded::read_text(file, PAGE_SIZE_MAX))
        .map_err(|error| error.to_string());
    let runs = text.and_then(|text| Ok((page::runs_of(&text)?, page::notes_of(&text))));
    runs.map_err(|what| usage_error(format!("{} {what}", path.display())))
}
