//! The tokens of the namespaces that have few keys in a memtable, so that their scans skip the other records.
//!
//! Invariant: a namespace with a key in the memtable has an entry. Its tokens are either complete or not kept.

use std::cell::RefCell;

use crate::model::{NamespaceId, Token};

/// A namespace is common once it has more than one key for this many bytes of the memtable's budget.
const BUDGET_BYTES_PER_TOKEN: usize = 16 << 10;

struct Entry {
    namespace: NamespaceId,
    /// `None` for a common namespace.
    tokens: Option<Vec<Token>>,
    /// Only scans sort the tokens.
    is_sorted: bool,
}

pub(super) struct NamespaceTokens {
    /// Sorted by namespace.
    entries: RefCell<Vec<Entry>>,
    /// The common namespace that was noted last.
    common: Option<NamespaceId>,
    tokens_max: usize,
    bytes: usize,
}

impl NamespaceTokens {
    pub(super) fn new(budget_bytes: usize) -> NamespaceTokens {
        let tokens_max = (budget_bytes / BUDGET_BYTES_PER_TOKEN).max(4);
        NamespaceTokens { entries: RefCell::default(), common: None, tokens_max, bytes: 0 }
    }

    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Notes a new key.
    #[inline]
    pub(super) fn note(&mut self, namespace: NamespaceId, token: Token) {
        if self.common != Some(namespace) {
            self.add(namespace, token);
        }
    }

    /// A token from `first` on before which the namespace has no further key. `None` if it has none at all from there.
    pub(super) fn next(&self, namespace: NamespaceId, first: Token) -> Option<Token> {
        let mut entries = self.entries.borrow_mut();
        let at = entries.binary_search_by_key(&namespace, |entry| entry.namespace).ok()?;
        let Entry { tokens: Some(tokens), is_sorted, .. } = &mut entries[at] else {
            return Some(first);
        };
        if !std::mem::replace(is_sorted, true) {
            // The stable sort reuses the part that is already sorted.
            tokens.sort();
        }
        tokens.get(tokens.partition_point(|token| *token < first)).copied()
    }

    #[inline(never)]
    fn add(&mut self, namespace: NamespaceId, token: Token) {
        let entries = self.entries.get_mut();
        let found = entries.binary_search_by_key(&namespace, |entry| entry.namespace);
        let at = found.unwrap_or_else(|at| {
            entries.insert(at, Entry { namespace, tokens: Some(Vec::new()), is_sorted: true });
            self.bytes += size_of::<Entry>();
            at
        });
        let entry = &mut entries[at];
        let size =
            |entry: &Entry| entry.tokens.as_ref().map_or(0, Vec::capacity) * size_of::<Token>();
        self.bytes -= size(entry);
        match &mut entry.tokens {
            // The items of a group share their token.
            Some(tokens) if tokens.last() == Some(&token) => {}
            Some(tokens) if tokens.len() < self.tokens_max => {
                tokens.push(token);
                entry.is_sorted = false;
            }
            _ => (entry.tokens, self.common) = (None, Some(namespace)),
        }
        self.bytes += size(entry);
    }
}
