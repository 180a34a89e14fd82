//! Resolves host names for the dialer. The system's resolver blocks, so it runs on separate threads,
//! which exist only while there are names to resolve.
//!
//! Invariants: at most [`THREADS_MAX`] threads run. A name is queued or being resolved at most once,
//! so a name that hangs occupies only one of them.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use super::threads::lock;

const THREADS_MAX: usize = 4;

/// The addresses of a name.
pub(super) type Resolved = io::Result<Vec<SocketAddr>>;

type Resolve = Box<dyn Fn(&str) -> Resolved + Send + Sync>;
type Report = Box<dyn Fn(String, Resolved) + Send + Sync>;

/// Dropping it discards the names that are still queued.
pub(super) struct Dns(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    resolve: Resolve,
    report: Report,
}

#[derive(Default)]
struct State {
    queue: VecDeque<String>,
    /// The names that are queued or being resolved.
    pending: BTreeSet<String>,
    threads: usize,
}

impl Dns {
    /// `resolve` may block. `report` receives its results.
    pub(super) fn new(resolve: Resolve, report: Report) -> Dns {
        Dns(Arc::new(Shared { state: Mutex::default(), resolve, report }))
    }

    /// Makes sure that a result for `name` is reported after this call.
    pub(super) fn request(&self, name: &str) -> io::Result<()> {
        let mut state = lock(&self.0.state);
        if state.pending.contains(name) {
            return Ok(());
        }
        if state.threads < THREADS_MAX {
            let shared = Arc::clone(&self.0);
            let builder = std::thread::Builder::new().name("annulus-dns".to_owned());
            builder.spawn(move || shared.run())?;
            state.threads += 1;
        }
        state.pending.insert(name.to_owned());
        state.queue.push_back(name.to_owned());
        Ok(())
    }
}

impl Drop for Dns {
    fn drop(&mut self) {
        lock(&self.0.state).queue.clear();
    }
}

impl Shared {
    fn run(&self) {
        loop {
            let mut state = lock(&self.state);
            let Some(name) = state.queue.pop_front() else {
                state.threads -= 1;
                return;
            };
            drop(state);
            let resolved = (self.resolve)(&name);
            let was_pending = lock(&self.state).pending.remove(&name);
            debug_assert!(was_pending, "`{name}` was resolved twice at once");
            (self.report)(name, resolved);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{RwLock, mpsc};

    use super::*;

    #[test]
    fn hanging_name_occupies_one_thread_and_threads_are_bounded() {
        let hang = Arc::new(RwLock::new(()));
        let hanging = hang.write().unwrap();
        let (sender, reported) = mpsc::channel();
        let shared = Arc::clone(&hang);
        let resolve = move |name: &str| {
            if name.starts_with("slow") {
                drop(shared.read());
            }
            Ok(Vec::new())
        };
        let dns = Dns::new(Box::new(resolve), Box::new(move |name, _| _ = sender.send(name)));
        (0..100).for_each(|_| dns.request("slow").unwrap());
        dns.request("fast").unwrap();
        assert_eq!(reported.recv().unwrap(), "fast");
        (0..100).for_each(|number| dns.request(&format!("slow{number}")).unwrap());
        assert!(lock(&dns.0.state).threads <= THREADS_MAX);
        drop(hanging);
        assert_eq!(reported.iter().take(101).collect::<BTreeSet<_>>().len(), 101);
    }
}
