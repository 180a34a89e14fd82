//! What a running restore reports: why it waits, and the siblings that the cluster does not accept.
//!
//! Invariant: such a sibling is durable in a file for `annulus import` before the restore goes on.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::PathBuf;

use annulus_backup::manifest::format_time;
use annulus_backup::restore::{Observer, SurplusValue};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use indicatif::ProgressBar;
use serde_json::json;

use crate::cli::output::print_error;

pub(super) struct RestoreObserver {
    bar: ProgressBar,
    /// By namespace.
    files: RefCell<BTreeMap<String, (File, PathBuf)>>,
}

impl RestoreObserver {
    pub(super) fn new(bar: ProgressBar) -> RestoreObserver {
        RestoreObserver { bar, files: RefCell::default() }
    }

    /// The files with surplus siblings, by namespace.
    pub(super) fn surplus_files(&self) -> BTreeMap<String, String> {
        let files = self.files.borrow();
        files.iter().map(|(name, (_, path))| (name.clone(), path.display().to_string())).collect()
    }
}

impl Observer for RestoreObserver {
    fn notice(&self, message: &str) {
        self.bar.suspend(|| print_error(message));
    }

    fn keep_surplus(&self, surplus: &SurplusValue<'_>) -> io::Result<()> {
        let mut line = match surplus.expiry_ms {
            0 => json!({ "ttl": "0s" }),
            expiry_ms => json!({ "expires_at": format_time(expiry_ms.saturating_mul(1000)) }),
        };
        if surplus.is_hashed {
            line["hashed"] = json!(true);
        }
        let fields =
            [("key", Some(surplus.key)), ("item", surplus.item), ("value", Some(surplus.value))];
        for (name, bytes) in fields {
            let Some(bytes) = bytes else { continue };
            match std::str::from_utf8(bytes) {
                Ok(text) => line[name] = json!(text),
                Err(_) => line[format!("{name}_base64")] = json!(STANDARD.encode(bytes)),
            }
        }
        let files = &mut *self.files.borrow_mut();
        if !files.contains_key(surplus.namespace) {
            let file =
                tempfile::Builder::new().prefix("annulus-siblings-").suffix(".jsonl").tempfile()?;
            files.insert(surplus.namespace.to_owned(), file.keep()?);
        }
        let mut file = &files[surplus.namespace].0;
        file.write_all(format!("{line}\n").as_bytes())?;
        file.sync_data()
    }
}
