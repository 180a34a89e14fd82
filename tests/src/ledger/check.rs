//! Compares measured counts with the file of the ledger.
//!
//! Invariant: every count of a measured row is either compared, or reported with the reason why it is not.

use super::file::{ALL_BUILDS, LedgerFile, Table, format_count};
use super::{BUILD_COLUMNS, IO_COLUMNS};

/// The largest rise that passes, in percent.
pub const RISE_PERCENT_MAX: f64 = 3.0;
/// A larger fall should be recorded, or it would hide a later rise.
pub const FALL_PERCENT_MAX: f64 = 5.0;

/// The result of a comparison. The lists contain lines for the user.
#[derive(Debug, Default)]
pub struct Comparison {
    /// The number of counts that were compared.
    pub compared: usize,
    /// Counts that rose by more than [`RISE_PERCENT_MAX`].
    pub risen: Vec<String>,
    /// Counts that fell by more than [`FALL_PERCENT_MAX`].
    pub fallen: Vec<String>,
    /// Cache misses that changed by that much. They depend on addresses, and so on the build's directory and on the
    /// environment, by more than the limit.
    pub changed_misses: Vec<String>,
    /// Counts that were not compared, and why.
    pub skipped: Vec<String>,
}

/// The change of a count that is ignored whatever its percentage: one more allocation for a buffer can double a count
/// that is almost zero.
const SLACK: f64 = 0.01;

/// Compares the counts that were measured with this profile and build.
#[must_use]
pub fn compare(measured: &Table, file: &LedgerFile, profile: &str, build: &str) -> Comparison {
    let mut comparison = Comparison::default();
    for (name, build, columns) in
        [(ALL_BUILDS, "", &IO_COLUMNS[..]), (profile, build, &BUILD_COLUMNS[..])]
    {
        let reason = match file.0.get(name) {
            Some(section) if section.build == build => {
                comparison.add(measured, &section.table, columns);
                continue;
            }
            Some(section) => {
                format!(
                    "[{name}] was recorded with `{}`, but this build is `{build}`",
                    section.build
                )
            }
            None => format!("the file has no section [{name}]"),
        };
        comparison.skipped.push(format!("{}: {reason}", columns.join(", ")));
    }
    comparison
}

impl Comparison {
    /// Whether there were counts, and each was compared.
    #[must_use]
    pub fn covers(&self, measured: &Table) -> bool {
        self.compared > 0 && self.compared == measured.rows.len() * measured.columns.len()
    }

    fn add(&mut self, measured: &Table, recorded: &Table, columns: &[&str]) {
        for column in columns {
            let Some(position) = measured.columns.iter().position(|it| it == column) else {
                self.skipped.push(format!("{column}: not measured without Valgrind"));
                continue;
            };
            for (row, counts) in &measured.rows {
                let Some(old) = recorded.get(row, column) else {
                    self.skipped.push(format!("{column} of {row}: not in the file"));
                    continue;
                };
                self.compared += 1;
                let new = counts[position];
                let percent = (new - old) / old * 100.0;
                let list = match percent {
                    _ if (new - old).abs() <= SLACK => continue,
                    _ if (-FALL_PERCENT_MAX..=RISE_PERCENT_MAX).contains(&percent) => continue,
                    _ if column.ends_with("-misses") => &mut self.changed_misses,
                    _ if percent > 0.0 => &mut self.risen,
                    _ => &mut self.fallen,
                };
                let (old, new) = (format_count(old), format_count(new));
                list.push(format!("{column} of {row}: {old} -> {new} ({percent:+.1}%)"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compare_with(counts: &str, profile: &str, build: &str) -> Comparison {
        let file = "[all builds]\nrow peer-messages\nput 4\n\
            [dev] rustc 1\nrow instructions allocations\nput 1000 0";
        let measured = format!("[new]\nrow peer-messages instructions allocations\n{counts}");
        let measured: LedgerFile = measured.parse().unwrap();
        compare(&measured.0["new"].table, &file.parse().unwrap(), profile, build)
    }

    #[test]
    fn only_changes_beyond_the_limits_are_reported() {
        let within = compare_with("put 3.9 1029 0.005", "dev", "rustc 1");
        assert_eq!((within.compared, within.risen.len(), within.fallen.len()), (3, 0, 0));
        let beyond = compare_with("put 2 1031 1", "dev", "rustc 1");
        let risen =
            ["instructions of put: 1000 -> 1031 (+3.1%)", "allocations of put: 0 -> 1.000 (+inf%)"];
        assert_eq!(beyond.risen, risen);
        assert_eq!(beyond.fallen, ["peer-messages of put: 4.000 -> 2.000 (-50.0%)"]);
    }

    #[test]
    fn another_build_compares_only_the_shared_counts() {
        for (profile, build, reason) in [
            ("dev", "rustc 2", "[dev] was recorded with `rustc 1`, but this build is `rustc 2`"),
            ("release", "rustc 1", "the file has no section [release]"),
        ] {
            let comparison = compare_with("put 5 2000 1", profile, build);
            assert_eq!(comparison.risen, ["peer-messages of put: 4.000 -> 5.000 (+25.0%)"]);
            let line = format!("instructions, l1-misses, ll-misses, allocations: {reason}");
            assert!(comparison.skipped.contains(&line), "{comparison:?}");
        }
    }

    #[test]
    fn rise_of_cache_misses_is_reported_separately() {
        let file = |count| format!("[dev] rustc 1\nrow l1-misses\nput {count}").parse().unwrap();
        let (measured, recorded): (LedgerFile, LedgerFile) = (file(110), file(100));
        let comparison = compare(&measured.0["dev"].table, &recorded, "dev", "rustc 1");
        assert_eq!((comparison.risen.len(), comparison.changed_misses.len()), (0, 1));
    }

    #[test]
    fn comparison_covers_a_measurement_only_if_every_count_was_compared() {
        let file = |rows| format!("[dev] rustc 1\nrow instructions\n{rows}").parse().unwrap();
        for (rows, build, is_covered) in [
            ("put 1", "rustc 1", true),
            ("put 1", "rustc 2", false),
            ("put 1\nget 1", "rustc 1", false),
            ("", "rustc 1", false),
        ] {
            let measured: LedgerFile = file(rows);
            let measured = &measured.0["dev"].table;
            let comparison = compare(measured, &file("put 1"), "dev", build);
            assert_eq!(comparison.covers(measured), is_covered, "{comparison:?}");
        }
    }

    #[test]
    fn new_row_is_reported_as_not_compared() {
        let comparison = compare_with("get 4 1000 0", "dev", "rustc 1");
        assert_eq!(comparison.compared, 0);
        assert!(comparison.skipped.contains(&"instructions of get: not in the file".to_owned()));
    }
}
