//! The connections of a client's locks: a second pool on the same threads, with its own windows and retry budget.
//!
//! Invariants: the pool is created by the first lock, and not after the client was closed. It has the client's login,
//! cluster and data centre. It closes after the client's locks were released, or after one timeout.

use std::sync::Arc;

use futures_channel::oneshot;

use super::Client;
use super::fork::Owner;
use super::link::Flush;
use super::pool::Pool;
use super::threads::lock;
use super::types::{ClientOptions, Result};

/// Locks cause few requests, so other shards can forward those of a larger cluster.
pub(super) const LOCK_CONNECTIONS_MAX: usize = 32;

impl Client {
    /// The client for the locks of this [local](Client::local) one.
    pub(super) fn for_locks(&self) -> Result<Client> {
        let main = &self.pool;
        // Held throughout, so that a new login or a close either precedes the pool or finds it.
        let mut slot = lock(&main.lock_client);
        main.check_open()?;
        if let Some(client) = &*slot {
            return Ok(client.clone());
        }
        let pool = Pool::start_on(
            Arc::clone(&main.workers),
            Arc::clone(&main.counters),
            ClientOptions { cluster: main.cluster(), ..main.options.clone() },
            main.settings().access.clone(),
            main.connections_max().min(LOCK_CONNECTIONS_MAX),
        )?;
        // The given addresses may be down by now, or answer from another data centre.
        let (known, mut state) = (main.lock(), pool.lock());
        state.data_centre.clone_from(&known.data_centre);
        state.reached.clone_from(&known.reached);
        state.addresses.clone_from(&known.addresses);
        known.welcome.iter().for_each(|welcome| state.introduced(welcome, &pool.options));
        pool.note_many(&state);
        drop((known, state));
        let client = Client { owner: Owner::new(Arc::clone(&pool)), pool, flush: Flush::Writer };
        Ok(slot.insert(client).clone())
    }
}

impl Pool {
    /// Waits until the locks of this closed pool are released, and then closes their connections as [`Pool::close`] does.
    pub(super) async fn close_locks(&self) -> Vec<oneshot::Receiver<()>> {
        let Some(client) = self.existing_lock_client() else { return Vec::new() };
        client.within(client.deadline(None), self.lock_tasks.idle()).await;
        client.pool.close()
    }
}
