//! Output of commands: results to stdout, messages to stderr.
//!
//! Invariant: if the reader of stdout closes it (`annulus export | head`), the command ends quietly.
//! All messages, and all results that go to a terminal, are escaped here, so stored data and input
//! files cannot control the terminal. Results that go to a pipe or a file are unchanged. Messages
//! show no login or private key.

use std::io::{self, BufWriter, IsTerminal, Write};

use annulus_tuning::terminal::{Escaper, escape, redact};
use serde::Serialize;

/// Prints a message to stderr.
pub(crate) fn print_error(message: &str) {
    print_to_stderr(&format!("annulus: {message}\n"));
}

/// Prints text to stderr without a prefix or a final newline.
pub(crate) fn print_to_stderr(text: &str) {
    // Nothing can be done if stderr is closed.
    let _ = io::stderr().write_all(escape(&redact(text)).as_bytes());
}

/// Whether stdin and stderr are terminals, so that a person can answer a question.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks a yes-or-no question on the terminal.
pub(crate) fn confirm(question: &str) -> bool {
    print_to_stderr(&format!("{question} [y/N] "));
    reads_yes(io::stdin().lock())
}

/// Reads once, which on a terminal returns one line. `read_line` would keep waiting after Ctrl-C in the shell,
/// which catches that signal.
fn reads_yes(mut input: impl io::BufRead) -> bool {
    let Ok(line) = input.fill_buf() else { return false };
    let (size, answer) = (line.len(), line.trim_ascii().to_ascii_lowercase());
    input.consume(size);
    matches!(answer.as_slice(), b"y" | b"yes")
}

/// Formats a duration in the largest unit in which it is at least 1, such as `850us` or `1.2ms`.
pub(crate) fn format_micros(micros: f64) -> String {
    const UNITS: [(f64, &str); 5] =
        [(86_400e6, "d"), (3_600e6, "h"), (60e6, "m"), (1e6, "s"), (1e3, "ms")];
    match UNITS.into_iter().find(|(size, _)| micros >= *size) {
        Some((size, unit)) => {
            format!("{}{unit}", format!("{:.1}", micros / size).trim_end_matches(".0"))
        }
        None => format!("{micros:.0}us"),
    }
}

/// Whether stdout and stderr are a terminal.
pub(crate) fn is_watched() -> bool {
    io::stdout().is_terminal() && io::stderr().is_terminal()
}

/// Prints a message about what was done, on a terminal only.
pub(crate) fn print_notice(message: &str) {
    if is_watched() {
        print_to_stderr(&format!("{message}\n"));
    }
}

/// A count with its noun, in singular or plural.
pub(crate) fn many(count: usize, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}

/// A table; a terminal shows as many of its columns as fit.
pub(crate) struct Table<'a> {
    pub(crate) header: &'a [&'a str],
    pub(crate) rows: Vec<Vec<String>>,
    /// Columns that may be hidden, the least important first.
    pub(crate) least: &'a [&'a str],
    /// Whether all columns are shown, whatever the width of the terminal.
    pub(crate) wide: bool,
}

impl Table<'_> {
    /// Indexes of the columns that fit into this width.
    fn columns_within(&self, width_max: usize) -> Vec<usize> {
        let widths = widths(self.header, &self.rows);
        let mut shown: Vec<usize> = (0..self.header.len()).collect();
        let mut least = self.least.iter();
        let width = |shown: &[usize]| {
            shown.iter().map(|column| widths[*column] + GAP.len()).sum::<usize>() - GAP.len()
        };
        while width(&shown) > width_max
            && let Some(name) = least.next()
        {
            // Of two columns with the same name, the second is hidden first: it only adds detail to the
            // first.
            if let Some(at) = shown.iter().rposition(|column| self.header[*column] == *name) {
                shown.remove(at);
            }
        }
        shown
    }
}

/// Between two columns.
const GAP: &str = "  ";

fn widths(header: &[&str], rows: &[Vec<String>]) -> Vec<usize> {
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        let widest = cells.map(|cell| cell.chars().count()).max().unwrap_or(0);
        widest.max(header[column].chars().count())
    };
    (0..header.len()).map(width).collect()
}

/// Where results go.
pub(crate) struct Output {
    writer: BufWriter<io::Stdout>,
    terminal: bool,
    escaper: Escaper,
}

impl Output {
    /// The process's stdout.
    pub(crate) fn stdout() -> Output {
        let stdout = io::stdout();
        let terminal = stdout.is_terminal();
        Output {
            writer: BufWriter::with_capacity(64 << 10, stdout),
            terminal,
            escaper: Escaper::default(),
        }
    }

    /// Whether it is a terminal.
    pub(crate) fn is_terminal(&self) -> bool {
        self.terminal
    }

    /// Writes one of the program's own control sequences, such as a colour, without escaping it.
    pub(crate) fn control(&mut self, sequence: &'static str) -> io::Result<()> {
        self.writer.write_all(sequence.as_bytes())
    }

    /// Prints a JSON document on its own line.
    pub(crate) fn json(&mut self, document: &impl Serialize) -> io::Result<()> {
        serde_json::to_writer(&mut *self, document)?;
        self.write_all(b"\n")
    }

    /// Prints a table; each column is as wide as its widest cell.
    pub(crate) fn table(&mut self, header: &[&str], rows: &[Vec<String>]) -> io::Result<()> {
        let widths = widths(header, rows);
        let line = |cells: &mut dyn Iterator<Item = &str>| {
            let padded: Vec<String> =
                cells.zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
            padded.join(GAP).trim_end().to_owned()
        };
        writeln!(self, "{}", line(&mut header.iter().copied()))?;
        for row in rows {
            writeln!(self, "{}", line(&mut row.iter().map(String::as_str)))?;
        }
        Ok(())
    }
}

impl Output {
    /// Prints a table: on a terminal only the columns that fit, and how many there are besides.
    pub(crate) fn table_to_fit(&mut self, table: &Table<'_>) -> io::Result<()> {
        match self.table_that_fits(table)? {
            0 => Ok(()),
            left => writeln!(self, "({} with --wide)", many(left, "more column")),
        }
    }

    /// Prints a table: on a terminal only the columns that fit. Returns how many are left out.
    pub(crate) fn table_that_fits(&mut self, table: &Table<'_>) -> io::Result<usize> {
        if !self.terminal || table.wide {
            return self.table(table.header, &table.rows).map(|()| 0);
        }
        let (_, width) = console::Term::stdout().size();
        let shown = table.columns_within(usize::from(width));
        let header: Vec<&str> = shown.iter().map(|column| table.header[*column]).collect();
        let cells = |row: &Vec<String>| -> Vec<String> {
            shown.iter().filter_map(|column| row.get(*column).cloned()).collect()
        };
        self.table(&header, &table.rows.iter().map(cells).collect::<Vec<_>>())?;
        Ok(table.header.len() - shown.len())
    }
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.terminal {
            return self.writer.write(bytes);
        }
        self.writer.write_all(self.escaper.push(bytes).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writer.write_all(self.escaper.finish().as_bytes())?;
        self.writer.flush()
    }
}

/// Flushes the output and reports its errors; a closed pipe is none.
pub(crate) fn finish(
    mut output: Output,
    written: io::Result<()>,
) -> Result<(), crate::cli::Failure> {
    match written.and_then(|()| output.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            let message = format!("cannot write the result: {error}");
            Err(crate::cli::Failure::new(crate::cli::Exit::Usage, message))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_a_suitable_unit() {
        let shown = [0.0, 850.4, 1_240.0, 2e6, 90e6, 7_200e6, 129_600e6].map(format_micros);
        assert_eq!(shown, ["0us", "850us", "1.2ms", "2s", "1.5m", "2h", "1.5d"]);
    }

    #[test]
    fn narrow_table_drops_least_important_columns_first() {
        let table = Table {
            header: &["ID", "P99", "P99", "STATE"],
            rows: vec![vec!["1".into(), "100us".into(), "200us".into(), "up".into()]],
            least: &["P99", "ID"],
            wide: false,
        };
        assert_eq!(table.columns_within(80), [0, 1, 2, 3]);
        assert_eq!(table.columns_within(2 + 2 + 5 + 2 + 5 + 2 + 5), [0, 1, 2, 3]);
        assert_eq!(table.columns_within(22), [0, 1, 3]);
        assert_eq!(table.columns_within(15), [1, 3]);
        assert_eq!(table.columns_within(1), [1, 3], "what is left is shown all the same");
    }

    #[test]
    fn interrupted_confirmation_is_a_refusal() {
        struct InterruptedOnce(bool);
        impl io::Read for InterruptedOnce {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                if std::mem::take(&mut self.0) {
                    Err(io::ErrorKind::Interrupted.into())
                } else {
                    Ok(0)
                }
            }
        }
        let input = |is_interrupted| {
            io::BufReader::new(io::Read::chain(InterruptedOnce(is_interrupted), &b"Y\n"[..]))
        };
        assert!(reads_yes(input(false)));
        assert!(!reads_yes(input(true)));
    }
}
