//! Checks that the mode of a namespace supports a call: refuses it, or warns that its condition is not exact.

use std::sync::atomic::Ordering;

use annulus_model::Instant;
use annulus_wire::fields::{Condition, OperationFlags};
use annulus_wire::hello::{FEATURE_STALE_CONDITIONS, Mode};

use super::types::{Error, Result};
use super::{Client, Namespace, warn};

impl Namespace {
    /// The [mode](Namespace::mode) as `annulus ns create --mode` names it.
    #[must_use]
    pub fn mode_name(&self) -> &'static str {
        match self.mode() {
            Mode::Lww => "lww",
            Mode::Siblings => "siblings",
            Mode::Linearizable => "linearizable",
        }
    }

    /// Turns off the warning that conditions are not exact, for this handle and its clones.
    pub fn allow_inexact_conditions(&self) {
        self.identity.has_warned.store(true, Ordering::Relaxed);
    }

    /// The flags of a restore's or an import's conditional writes, which must work in every mode.
    #[doc(hidden)]
    #[must_use]
    pub fn loader_flags(&self) -> OperationFlags {
        let features = self.client.welcome().map_or(0, |welcome| welcome.features);
        let is_needed = features & FEATURE_STALE_CONDITIONS != 0;
        OperationFlags::default().with_if(is_needed, OperationFlags::STALE_OK)
    }

    /// `client` must be [local](Client::local).
    pub(super) async fn require_linearizable(
        &self,
        client: &Client,
        call: &str,
        deadline: Instant,
    ) -> Result<()> {
        if self.mode() != Mode::Linearizable {
            // The namespace may have been created again, as the error advises.
            let _ = Box::pin(client.list_namespaces(deadline)).await;
            self.identity.learn(client);
        }
        if self.mode() == Mode::Linearizable {
            return Ok(());
        }
        Err(Error::bad_request(format!(
            "`{call}` requires a linearizable namespace, but `{}` is {}; create one with \
             `annulus ns create NAME --mode linearizable`",
            self.name(),
            self.mode_name()
        )))
    }

    /// Warns once for each client and name if the condition is not exact.
    pub(super) fn note_condition(&self, condition: Condition) {
        if condition != Condition::Always
            && self.mode() != Mode::Linearizable
            && !self.identity.has_warned.swap(true, Ordering::Relaxed)
            && self
                .client
                .local()
                .is_ok_and(|it| it.pool.lock().warned.insert(self.name().to_owned()))
        {
            warn(format_args!(
                "conditions in namespace `{}` are not exact in a cluster, because its mode is {}; use a \
                 linearizable namespace",
                self.name(),
                self.mode_name()
            ));
        }
    }
}
