//! The file of the ledger: one table of the counts that all builds share, and one for each profile.
//!
//! ```text
//! [release] rustc 1.100.1, x86_64-unknown-linux-gnu, opt-level 3
//! row             instructions  allocations
//! 1n-lww-put-d16          5120         0.02
//! ```
//! Invariant: parsing a printed file gives the same file, with the counts rounded.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// The name of the section with the counts that do not depend on the build.
pub const ALL_BUILDS: &str = "all builds";

/// Counts per request, or per KiB.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Table {
    /// The names of the counts.
    pub columns: Vec<String>,
    /// The name of each row, and one count for each column.
    pub rows: Vec<(String, Vec<f64>)>,
}

/// A table, and the build that it was measured with.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Section {
    /// The compiler, the target and the options. Empty for [`ALL_BUILDS`].
    pub build: String,
    /// The counts.
    pub table: Table,
}

/// The sections, by the name of their profile or [`ALL_BUILDS`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LedgerFile(pub BTreeMap<String, Section>);

/// A line of the file, counted from 1, is invalid.
#[derive(Debug, PartialEq, Eq)]
pub struct InvalidLine(pub usize);

impl Table {
    /// The count, if the table contains it.
    #[must_use]
    pub fn get(&self, row: &str, column: &str) -> Option<f64> {
        let (_, counts) = self.rows.iter().find(|(name, _)| name == row)?;
        Some(counts[self.columns.iter().position(|name| name == column)?])
    }

    /// The same rows, with those of `columns` that the table contains.
    #[must_use]
    pub fn select(&self, columns: &[&str]) -> Table {
        let columns: Vec<_> =
            self.columns.iter().filter(|it| columns.contains(&it.as_str())).cloned().collect();
        let counts = |row| columns.iter().filter_map(|column| self.get(row, column)).collect();
        let rows = self.rows.iter().map(|(row, _)| (row.clone(), counts(row))).collect();
        Table { columns, rows }
    }
}

/// A count with at least four significant digits, or three decimals.
pub(super) fn format_count(count: f64) -> String {
    let decimals = [10.0, 100.0, 1000.0].into_iter().filter(|limit| count < *limit).count();
    if count == 0.0 { "0".to_owned() } else { format!("{count:.decimals$}") }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let width = self.rows.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
        write!(f, "{:width$}", "row")?;
        self.columns.iter().try_for_each(|column| write!(f, "  {column}"))?;
        writeln!(f)?;
        for (name, counts) in &self.rows {
            write!(f, "{name:width$}")?;
            for (count, column) in counts.iter().zip(&self.columns) {
                write!(f, "  {:>1$}", format_count(*count), column.len())?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}

impl fmt::Display for LedgerFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "# Written by `ledger --record`. See bench/ledger.md.")?;
        for (name, Section { build, table }) in &self.0 {
            write!(f, "\n{}\n{table}", format!("[{name}] {build}").trim_end())?;
        }
        Ok(())
    }
}

impl FromStr for LedgerFile {
    type Err = InvalidLine;

    fn from_str(text: &str) -> Result<LedgerFile, InvalidLine> {
        let mut sections: Vec<(String, Section)> = Vec::new();
        for (number, line) in (1..).zip(text.lines()) {
            let mut words = line.split_whitespace();
            let Some(first) = words.next().filter(|word| !word.starts_with('#')) else { continue };
            if let Some((name, build)) = line.strip_prefix('[').and_then(|it| it.split_once(']')) {
                let section = Section { build: build.trim().to_owned(), table: Table::default() };
                sections.push((name.to_owned(), section));
                continue;
            }
            let table = &mut sections.last_mut().ok_or(InvalidLine(number))?.1.table;
            if first == "row" && table.columns.is_empty() {
                table.columns = words.map(str::to_owned).collect();
                continue;
            }
            let parse = |word: &str| word.parse().ok().filter(|it| (0.0..f64::MAX).contains(it));
            let counts: Option<Vec<f64>> = words.map(parse).collect();
            let counts = counts.filter(|it| !it.is_empty() && it.len() == table.columns.len());
            table.rows.push((first.to_owned(), counts.ok_or(InvalidLine(number))?));
        }
        Ok(LedgerFile(sections.into_iter().collect()))
    }
}

impl fmt::Display for InvalidLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invalid line {}: expected a section, or a row with a count per column", self.0)
    }
}

impl std::error::Error for InvalidLine {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_round_trips() {
        let text = "[all builds]\nrow a b\nput 0 0.125\n[dev] rustc 1\nrow c\nput 12345\nget 17.25";
        let file: LedgerFile = text.parse().unwrap();
        assert_eq!(file.0["dev"].build, "rustc 1");
        assert_eq!(file.0[ALL_BUILDS].table.get("put", "b"), Some(0.125));
        assert_eq!(file.to_string().parse(), Ok(file));
    }

    #[test]
    fn invalid_line_is_named() {
        for line in ["put 1", "put 1 2 3", "put 1 x", "put 1 NaN", "put 1 -1", "======="] {
            let text = format!("[dev]\nrow a b\n{line}");
            assert_eq!(text.parse::<LedgerFile>(), Err(InvalidLine(3)), "{line}");
        }
        assert_eq!("put 1".parse::<LedgerFile>(), Err(InvalidLine(1)));
    }
}
