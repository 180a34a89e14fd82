//! The option `data-dir` as a list of directories, one for each drive.
//!
//! Invariant: the path of a single directory keeps its meaning even if it contains a comma. A value is a list only if
//! every entry after the first begins with `/`, `./` or `../`, and no directory has the whole value as its name.

use std::path::{Path, PathBuf};

use annulus_engine::identity;
use annulus_node::metadata::namespaces;

use crate::init;

/// The directories in a value of `data-dir`; at least one.
#[must_use]
pub fn split(value: &Path) -> Vec<PathBuf> {
    let parts: Vec<&str> = parts(value).collect();
    match parts.len() > 1 && parts[1..].iter().all(|it| is_anchored(it)) && !value.is_dir() {
        true => parts.into_iter().map(PathBuf::from).collect(),
        false => vec![value.to_owned()],
    }
}

/// A warning if the value looks like a list, but names one new directory.
#[must_use]
pub fn warning(value: &Path) -> Option<String> {
    (parts(value).count() > 1 && split(value).len() == 1 && !value.is_dir()).then(|| {
        format!(
            "data-dir: `{}` names one directory; in a list of directories, begin each with `/` or `./`",
            value.display()
        )
    })
}

/// The directory in which tools find the running or waiting node, or else a copy of its files.
#[must_use]
pub fn primary(value: &Path) -> PathBuf {
    let dirs = split(value);
    let first_shard = Path::new(&crate::internal::shard_dir_name(0)).join(identity::FILE_NAME);
    let files = [&first_shard, Path::new(init::SOCKET_NAME), Path::new(namespaces::FILE_NAME)];
    let has_file = |dir: &Path, file| {
        // The names on a failed drive can remain in the kernel's cache.
        dir.join(file).exists() && dir.read_dir().is_ok_and(|mut all| all.all(|it| it.is_ok()))
    };
    let found = files.iter().find_map(|file| dirs.iter().find(|dir| has_file(dir, file)));
    found.unwrap_or(&dirs[0]).clone()
}

/// The value for an array in the configuration file; `None` unless it can be split into the same directories.
pub(crate) fn join(dirs: &[String]) -> Option<PathBuf> {
    let is_valid = |dir: &String| !dir.is_empty() && !dir.contains(',') && dir.trim() == dir;
    let anchored = |dir: &String| if is_anchored(dir) { dir.clone() } else { format!("./{dir}") };
    (!dirs.is_empty() && dirs.iter().all(is_valid))
        .then(|| dirs.iter().map(anchored).collect::<Vec<_>>().join(",").into())
}

fn parts(value: &Path) -> impl Iterator<Item = &str> {
    value.to_str().unwrap_or_default().split(',').map(str::trim).filter(|it| !it.is_empty())
}

fn is_anchored(dir: &str) -> bool {
    ["/", "./", "../"].iter().any(|prefix| dir.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Flags;

    #[test]
    fn list_is_split_but_a_name_with_a_comma_is_kept() {
        assert_eq!(split(Path::new("a, /b,./c,")), ["a", "/b", "./c"].map(PathBuf::from));
        for single in ["/data/a,b", "a,", " a"].map(Path::new) {
            assert_eq!(split(single), [single]);
        }
        assert!(warning(Path::new("a,b")).is_some() && warning(Path::new("/a,/b")).is_none());
    }

    #[test]
    fn configuration_file_accepts_an_array() {
        let dirs = |value| {
            Flags::from_toml(&format!("data-dir = {value}")).map(|it| split(&it.data_dir.unwrap()))
        };
        assert_eq!(dirs("['/a', 'b']").unwrap(), ["/a", "./b"].map(PathBuf::from));
        assert_eq!(dirs("'a'").unwrap(), [Path::new("a")]);
        for invalid in ["[]", "['/a', '']", "['/a,b', '/c']", "7"] {
            assert!(dirs(invalid).unwrap_err().contains("expected a directory"), "{invalid}");
        }
    }
}
