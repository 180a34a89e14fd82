//! Turns the records of a text into lines for one namespace, and reports every warning about them.
//!
//! Invariant: a warning about a row is printed before that row is returned, so `--fail-on-warning` can stop before the
//! row is stored. Only the warnings that need the whole input come from [`Reader::finish`].

use annulus_engine::model::Token;
use annulus_engine::model::limits::{KEY_SIZE_MAX, VALUE_SIZE_CEILING};
use annulus_net::client::BlockingClient;

use crate::cli::Failure;
use crate::cli::arguments::{Header, ImportArguments};
use crate::cli::import::overwrites::OverwriteDetector;
use crate::cli::import::records::{Found, Records};
use crate::cli::import::warnings::Warning;
use crate::cli::import::{FormatOptions, Numbering};
use crate::cli::lines::{Line, LineError};
use crate::cli::output::print_error;

/// Reads one text once.
pub(super) struct Reader {
    records: Records,
    header: Option<Header>,
    has_items: bool,
    /// `None` in a `siblings` namespace, where no line overwrites another.
    overwrites: Option<OverwriteDetector>,
    /// Of the lines of one key, the first is stored instead of the last.
    keeps_first: bool,
    is_empty: bool,
    pub(super) numbering: Numbering,
    /// Number of lines that a later line overwrites, once that is known.
    pub(super) overwritten: Option<u64>,
    /// The warnings that were printed. Each kind occurs once.
    pub(super) warnings: Vec<String>,
    /// Whether one of them stops an import with `--fail-on-warning`.
    pub(super) has_fatal_warning: bool,
    /// The warnings that an earlier pass over the same file has printed.
    printed: Vec<String>,
}

impl Reader {
    /// Prints the warnings about the beginning of the text.
    pub(super) fn new(
        mut records: Records,
        options: &FormatOptions,
        client: &BlockingClient,
        arguments: &ImportArguments,
        printed: Vec<String>,
    ) -> Reader {
        let limit = client.welcome().map_or(0, |welcome| welcome.limits.value_size_max);
        records.set_size_max(line_size_max(limit as usize));
        let mut warnings = std::mem::take(&mut records.warnings);
        if !options.has_items {
            warnings.extend(records.ignore_item_columns());
        }
        let has_siblings = super::has_siblings(client, &arguments.namespace.ns);
        let mut reader = Reader {
            records,
            header: options.header,
            has_items: options.has_items,
            overwrites: (!has_siblings).then(OverwriteDetector::new),
            keeps_first: arguments.if_absent,
            is_empty: true,
            numbering: options.numbering(),
            overwritten: has_siblings.then_some(0),
            warnings: Vec::new(),
            has_fatal_warning: false,
            printed,
        };
        warnings.iter().for_each(|warning| reader.warn(warning));
        reader
    }

    /// The next line, with the key that is sent to the node; `None` at the end.
    pub(super) fn next(&mut self) -> Result<Option<Found>, Failure> {
        let found = self.records.next().map_err(|error| {
            Failure::usage(format!("cannot read the rest of the input: {error}"))
        })?;
        while let Some(warning) = self.records.next_warning() {
            self.warn(&warning);
        }
        let Some((number, line)) = found else { return Ok(None) };
        self.is_empty = false;
        let line = line.and_then(check).and_then(|line| line.into_stored(self.has_items));
        if let (Ok(line), Some(overwrites)) = (&line, &mut self.overwrites) {
            overwrites.add(number, line);
        }
        Ok(Some((number, line)))
    }

    /// Reports the lines that overwrite each other, among those that were read.
    pub(super) fn finish(&mut self) {
        match self.overwrites.take().map(|overwrites| overwrites.finish(self.numbering)) {
            Some(Ok(found)) if self.keeps_first => {
                self.overwritten = Some(0);
                if found.count > 0 {
                    self.warn(&Warning::RepeatedKeys(found.count));
                }
            }
            Some(Ok(found)) => {
                self.overwritten = Some(found.count);
                if found.count > 0 {
                    self.warn(&Warning::Overwrites(found));
                }
            }
            Some(Err(error)) => self.warn(&Warning::UncheckedOverwrites(error.to_string())),
            None => {}
        }
    }

    /// Explains why a file that was read to its end had no rows. An empty file is valid, and so is a header without
    /// rows: the export of an empty namespace must be importable.
    pub(super) fn explain_no_rows(&mut self) -> Result<(), Failure> {
        match (self.records.table_lines(), self.header) {
            _ if !self.is_empty => {}
            (Some(found), Some(Header::Lines(lines))) if found < lines => {
                return Err(Failure::usage(format!(
                    "nothing was imported: --header {lines} skips the whole input, which ends at \
                     line {found}; give the number of lines above the data, or --header no"
                )));
            }
            (Some(1..), _) => self.warn(&Warning::OnlyHeader),
            _ => self.warn(&Warning::NoRecords),
        }
        Ok(())
    }

    fn warn(&mut self, warning: &Warning) {
        if !self.printed.contains(&warning.to_string()) {
            print_error(&format!("warning: {warning}"));
        }
        self.warnings.push(warning.to_string());
        self.has_fatal_warning |= warning.is_fatal();
    }
}

/// Length of the longest line that a value may need: each byte escaped as `\u0000`, its key, names and
/// quotes.
fn line_size_max(value_size_max: usize) -> usize {
    6 * (value_size_max.min(VALUE_SIZE_CEILING) + KEY_SIZE_MAX) + 4096
}

fn check(line: Line) -> Result<Line, LineError> {
    if line.is_hashed && Token::of_hashed_key(&line.key).is_none() {
        return Err(LineError::HashedKeySize(line.key.len()));
    }
    if (1..=KEY_SIZE_MAX).contains(&line.key.len()) {
        return Ok(line);
    }
    Err(LineError::KeySize(line.key.len()))
}
