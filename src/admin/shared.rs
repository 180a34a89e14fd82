//! The state that the handlers of all requests share.

use std::future::Future;
use std::sync::{Arc, RwLock};

use axum::http::StatusCode;
use futures_channel::{mpsc, oneshot};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::collect::{Collected, collect};
use crate::history::{self, History};
use crate::hosts::Hosts;
use crate::source::Source;

#[derive(Clone)]
pub(super) struct Shared {
    pub(super) hosts: Arc<Hosts>,
    pub(super) source: Arc<dyn Source>,
    requests: mpsc::UnboundedSender<oneshot::Sender<Arc<Collected>>>,
    pub(super) history: Arc<RwLock<History>>,
    /// The last answer to `/cluster`: it asks all nodes.
    pub(super) cluster: Arc<Mutex<Option<(Instant, String)>>>,
    /// The same for `/hot`.
    pub(super) hot: Arc<Mutex<Option<(Instant, String)>>>,
    /// The same for `/slow`.
    pub(super) slow: Arc<Mutex<Option<(Instant, String)>>>,
}

impl Shared {
    /// Starts the tasks that collect snapshots and keep the history.
    pub(super) fn start(hosts: Hosts, source: Arc<dyn Source>) -> Shared {
        let (requests, queue) = mpsc::unbounded();
        tokio::task::spawn_local(collect(source.clone(), queue));
        let history = Arc::<RwLock<History>>::default();
        tokio::task::spawn_local(history::keep(source.clone(), history.clone()));
        tokio::task::spawn_local(history::keep_traffic(source.clone(), history.clone()));
        let (hosts, cluster, hot) = (Arc::new(hosts), Arc::default(), Arc::default());
        Shared { hosts, source, requests, history, cluster, hot, slow: Arc::default() }
    }

    pub(super) fn collected(
        &self,
    ) -> impl Future<Output = Result<Arc<Collected>, StatusCode>> + Send + use<> {
        let (reply, answer) = oneshot::channel();
        let requested = self.requests.unbounded_send(reply);
        async move {
            requested.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
            answer.await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
        }
    }
}
