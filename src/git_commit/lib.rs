//! A macro that returns the commit from which the programs are built.
//!
//! A build script would make Cargo recompile its whole package, with the library and the tests, after each commit. A
//! macro affects only the `main` functions that use it.
//!
//! Invariant: a commit is reported only if the workspace is the root of a Git checkout.

use std::path::{Path, PathBuf};
use std::process::Command;

use proc_macro::TokenStream;

/// Expands to the abbreviated commit as an `Option<&'static str>`. Uncommitted changes add the suffix `-modified`. Use
/// it only in the package at the root of the workspace.
#[proc_macro]
pub fn current(_: TokenStream) -> TokenStream {
    let root = std::env::var_os("CARGO_MANIFEST_DIR").map(PathBuf::from);
    let mut code = String::new();
    let commit = root.as_deref().and_then(Checkout::at).map(|checkout| {
        // Cargo recompiles a crate when a file that it includes changes or disappears.
        for file in checkout.head_files.iter().filter_map(|file| file.to_str()) {
            code.push_str(&format!("const _: &[u8] = include_bytes!({file:?});"));
        }
        checkout.commit
    });
    format!("{{ {code} {commit:?} }}").parse().expect("the expansion is valid Rust")
}

struct Checkout {
    commit: String,
    /// At least one of these files changes when the commit does.
    head_files: Vec<PathBuf>,
}

impl Checkout {
    fn at(root: &Path) -> Option<Checkout> {
        let top = git(root, &["rev-parse", "--show-toplevel"])?;
        if Path::new(&top).canonicalize().ok()? != root.canonicalize().ok()? {
            return None;
        }
        let mut commit = git(root, &["rev-parse", "--short=10", "HEAD"])?;
        if !git(root, &["status", "--porcelain", "--untracked-files=no"])?.is_empty() {
            commit.push_str("-modified");
        }
        let file = |name: &str| {
            Some(root.join(git(root, &["rev-parse", "--git-path", name])?))
                .filter(|it| it.is_file())
        };
        // A packed branch has no file of its own. The index is the last choice, because it also changes without a commit.
        let branch = git(root, &["rev-parse", "--symbolic-full-name", "HEAD"])?;
        let tip =
            ["reftable/tables.list", &branch, "logs/HEAD", "index"].into_iter().find_map(file);
        Some(Checkout { commit, head_files: vec![file("HEAD")?, tip?] })
    }
}

/// The output of a Git command, if Git is installed and succeeds.
fn git(dir: &Path, arguments: &[&str]) -> Option<String> {
    let mut command = Command::new("git");
    // A build that a Git hook starts inherits the location of the hook's repository.
    for variable in ["GIT_DIR", "GIT_WORK_TREE", "GIT_COMMON_DIR", "GIT_INDEX_FILE"] {
        command.env_remove(variable);
    }
    let output =
        command.arg("--no-optional-locks").args(arguments).current_dir(dir).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn commit_all(root: &Path) {
        let line = "-c user.name=a -c user.email=a@localhost -c commit.gpgsign=false commit --allow-empty -am a";
        git(root, &line.split(' ').collect::<Vec<_>>()).unwrap();
    }

    #[test]
    #[ignore = "needs git"]
    fn commit_is_known_only_at_the_root_of_a_checkout() {
        let dir = tempfile::tempdir().unwrap();
        let (root, nested) = (dir.path(), dir.path().join("vendor"));
        let commit = |dir| Checkout::at(dir).map(|checkout| checkout.commit);
        assert_eq!(commit(root), None);
        git(root, &["init"]).unwrap();
        fs::create_dir(&nested).unwrap();
        fs::write(nested.join("file"), "a").unwrap();
        git(root, &["add", "."]).unwrap();
        assert_eq!(commit(root), None);
        commit_all(root);
        let head = git(root, &["rev-parse", "HEAD"]).unwrap();
        assert_eq!(commit(root).unwrap(), head[..10]);
        assert_eq!(commit(&nested), None);
        fs::write(nested.join("file"), "bb").unwrap();
        assert_eq!(commit(root).unwrap(), format!("{}-modified", &head[..10]));
    }

    #[test]
    #[ignore = "needs git"]
    fn new_commit_changes_an_included_file() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        git(root, &["init"]).unwrap();
        commit_all(root);
        for step in [&["status"][..], &["pack-refs", "--all"], &["checkout", "--detach"]] {
            git(root, step).unwrap();
            let files = Checkout::at(root).unwrap().head_files;
            let contents = || files.iter().map(|it| fs::read(it).ok()).collect::<Vec<_>>();
            let before = contents();
            commit_all(root);
            assert_ne!(contents(), before, "{step:?}");
        }
    }
}
