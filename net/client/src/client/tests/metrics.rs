//! Tests of the client's counters and spans.

use tracing::level_filters::LevelFilter;
use tracing::{Dispatch, Event, Metadata, Subscriber, field, span};

use super::*;

/// Collects the fields of all spans as text.
struct Fields(Arc<Mutex<Vec<String>>>, LevelFilter);

impl Fields {
    fn visitor(&self) -> impl field::Visit {
        |field: &field::Field, value: &dyn std::fmt::Debug| {
            self.0.lock().unwrap().push(format!("{field}={value:?}"));
        }
    }
}

impl Subscriber for Fields {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(self.1)
    }

    fn new_span(&self, attributes: &span::Attributes<'_>) -> span::Id {
        attributes.record(&mut self.visitor());
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, values: &span::Record<'_>) {
        values.record(&mut self.visitor());
    }

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn event(&self, _: &Event<'_>) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

#[test]
fn metrics_count_requests_by_their_outcome() {
    let server = FakeServer::start();
    let client = server.client();
    let space = client.namespace("default").unwrap();
    server.store.is_rate_limited.store(true, Ordering::SeqCst);
    server.store.busy.store(2, Ordering::SeqCst);
    space.put(b"k", b"v").unwrap();
    client.admin("fail", "{}", None).unwrap_err();
    server.store.hang_up.store(true, Ordering::SeqCst);
    space.put(b"k", b"v").unwrap_err();
    client.close();
    let found = client.metrics();
    assert_eq!(
        [found.answered, found.refused, found.not_started, found.may_be_applied],
        [1, 1, 0, 1]
    );
    assert_eq!((found.resends, found.rate_limited, found.connections), (2, 2, 0));
    assert!(found.answered_time >= Duration::from_millis(2) && found.connections_opened > 0);
}

#[test]
fn span_describes_a_request_without_its_key() {
    let server = FakeServer::start();
    let space = server.namespace();
    server.store.busy.store(1, Ordering::SeqCst);
    // With only one subscriber, `tracing` lets the thread of any test decide whether the span is enabled.
    let _second = Dispatch::new(Fields(Arc::default(), LevelFilter::OFF));
    let fields = Arc::default();
    let subscriber = Fields(Arc::clone(&fields), LevelFilter::DEBUG);
    tracing::subscriber::with_default(subscriber, || space.put(b"k", b"v").unwrap());
    let expected = ["operation=Put", "attempts=2", "node=1", "outcome=\"answered\""];
    assert_eq!(*fields.lock().unwrap(), expected);
}
