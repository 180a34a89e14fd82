//! Tickets by which clients resume a TLS connection: sealed with a key that follows from the cluster's secret, so each
//! node accepts those of all others.
//!
//! | size | field | meaning |
//! | --- | --- | --- |
//! | 4 | day | since 1970; each day has a key of its own |
//! | 12 | nonce | random |
//! | | sealed | by AES-256-GCM |
//!
//! Invariant: a ticket ends with its secret, and after two days at most.

use std::sync::Arc;

use annulus_node::metadata::secret::ClusterSecret;
use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use rustls::server::ProducesTickets;

use super::State;
use crate::tls::certificates;

/// How long clients may keep a ticket, in seconds.
const DAY: u32 = 86_400;

/// The tickets of one port.
#[derive(Debug)]
pub(super) struct Tickets {
    pub(super) port: &'static str,
    pub(super) state: Arc<State>,
}

fn today() -> u32 {
    u32::try_from(certificates::now() / u64::from(DAY)).unwrap_or(u32::MAX)
}

impl Tickets {
    fn key(&self, secret: &ClusterSecret, day: u32) -> Option<RandomizedNonceKey> {
        let key = secret.derive(&format!("annulus tickets for {} {day}", self.port));
        RandomizedNonceKey::new(&AES_256_GCM, &key).ok()
    }
}

impl ProducesTickets for Tickets {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        DAY
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        let (secret, day) = (*self.state.own().secrets.first()?, today());
        let mut sealed = plain.to_vec();
        let key = self.key(&secret, day)?;
        let nonce = key.seal_in_place_append_tag(Aad::empty(), &mut sealed).ok()?;
        Some([&day.to_le_bytes()[..], nonce.as_ref(), &sealed].concat())
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        let (day, rest) = ticket.split_first_chunk()?;
        let (nonce, sealed) = rest.split_first_chunk::<NONCE_LEN>()?;
        let day = u32::from_le_bytes(*day);
        if day.abs_diff(today()) > 1 {
            return None;
        }
        self.state.own().secrets.iter().find_map(|secret| {
            let (nonce, mut opened) = (Nonce::assume_unique_for_key(*nonce), sealed.to_vec());
            let plain = self.key(secret, day)?.open_in_place(nonce, Aad::empty(), &mut opened);
            Some(plain.ok()?.to_vec())
        })
    }
}
