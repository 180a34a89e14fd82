//! The pages that wait for memory, and the memory that is reserved for those under way. `pages.rs` begins them.

use std::collections::{BTreeMap, BTreeSet};

use annulus_engine::model::{Instant, NamespaceId};
use annulus_net::server_connection::{Charge, Ticket};
use annulus_net::wire::changes::ChangesRequest;
use annulus_net::wire::scan::Scan;

use crate::delivery::answer::ConnectionKey;
use crate::requests::feed;

/// An admitted request for a page.
#[derive(Debug)]
pub(crate) enum PageQuery {
    /// The scan without its field `after`, and that field.
    Scan(Scan<'static>, Vec<u8>),
    Changes(Box<ChangesRequest>),
}

impl PageQuery {
    pub(crate) fn of_scan(scan: &Scan<'_>) -> PageQuery {
        let Scan { namespace, count_max, bytes_max, flags, range, after } = *scan;
        PageQuery::Scan(
            Scan { namespace, count_max, bytes_max, flags, range, after: &[] },
            after.to_vec(),
        )
    }

    pub(super) fn bytes_max(&mut self) -> &mut u32 {
        match self {
            PageQuery::Scan(scan, _) => &mut scan.bytes_max,
            PageQuery::Changes(request) => &mut request.bytes_max,
        }
    }

    /// Whether it may wait seconds for a change. It must not keep memory from other requests meanwhile.
    pub(super) fn may_idle(&self) -> bool {
        matches!(self, PageQuery::Changes(it) if feed::may_idle(it))
    }
}

/// A page that has not begun.
#[derive(Debug)]
pub(crate) struct WaitingPage {
    pub(crate) ticket: Ticket,
    pub(crate) deadline: Instant,
    pub(crate) query: PageQuery,
}

/// The memory that is reserved for the replies of pages under way, by connection and request ID.
///
/// A client may use one ID for several requests, and an answer does not reveal to which of them it belongs.
#[derive(Debug, Default)]
pub(crate) struct Reservations {
    /// With the number of each page.
    pub(super) charges: BTreeMap<(RequestKey, u64), Charge>,
    /// They stay until all pages of their ID are answered.
    pub(super) feeds: BTreeSet<(RequestKey, NamespaceId)>,
    pub(super) page_count: u64,
}

type RequestKey = (ConnectionKey, u32);

impl Reservations {
    /// The namespaces to whose feeds the answer with this ticket may belong.
    pub(crate) fn feeds(
        &self,
        connection: ConnectionKey,
        ticket: &Ticket,
    ) -> impl Iterator<Item = NamespaceId> {
        let id = (connection, ticket.request_id());
        self.feeds.range((id, NamespaceId(0))..=(id, NamespaceId(u32::MAX))).map(|it| it.1)
    }

    /// Ends the reservation of a page that is answered.
    pub(crate) fn release(&mut self, connection: ConnectionKey, ticket: &Ticket) {
        let id = (connection, ticket.request_id());
        let mut pages = self.charges.range((id, 0)..=(id, u64::MAX)).map(|it| *it.0);
        let (Some(oldest), next) = (pages.next(), pages.next()) else { return };
        self.charges.remove(&oldest);
        while next.is_none()
            && let Some(&feed) =
                self.feeds.range((id, NamespaceId(0))..).next().filter(|it| it.0 == id)
        {
            self.feeds.remove(&feed);
        }
    }
}
