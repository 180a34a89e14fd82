//! The files that receive results: checks their paths before a measurement, and writes those of `run` after it.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::{Failed, Measurement, RunArgs, command_line, usage_error};
use crate::page::{self, Run};

/// What two names of the same file have in common.
#[derive(Debug, PartialEq, Eq)]
enum FileIdentity {
    Existing { device: u64, inode: u64 },
    New(PathBuf),
}

/// `None` for a pipe or a device, where a write replaces nothing, and for a file in a missing directory.
fn identity(path: &Path) -> Option<FileIdentity> {
    match path.metadata() {
        Ok(file) => {
            file.is_file().then(|| FileIdentity::Existing { device: file.dev(), inode: file.ino() })
        }
        Err(_) => {
            Some(FileIdentity::New(directory_of(path).canonicalize().ok()?.join(path.file_name()?)))
        }
    }
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Refuses an output that has no directory, or that would replace an input or another output. The input `-` is stdin.
pub(crate) fn check_paths<const N: usize, const M: usize>(
    inputs: [&Option<PathBuf>; N],
    outputs: [&Option<PathBuf>; M],
) -> Result<(), Failed> {
    let of_input =
        |path: &PathBuf| identity(if path == "-" { Path::new("/dev/stdin") } else { path });
    let mut used: Vec<FileIdentity> = inputs.into_iter().flatten().filter_map(of_input).collect();
    for path in outputs.into_iter().flatten() {
        let refuse =
            |why: &str| Err(usage_error(format!("cannot write {}: {why}", path.display())));
        if path.is_dir() {
            return refuse("it is a directory");
        }
        if !directory_of(path).is_dir() {
            return refuse("its directory does not exist");
        }
        match identity(path) {
            Some(file) if used.contains(&file) => {
                return refuse("a report must not name the file of an input or of another report");
            }
            file => used.extend(file),
        }
    }
    Ok(())
}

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
        notes.push([measured.outcome(), measured.notes()].concat());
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
