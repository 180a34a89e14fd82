//! Requests for pages of scans, range reads and change feeds: each waits here until there is memory for its reply.
//!
//! While memory is plentiful, a page may have the size that its client requests. Otherwise it is limited to twice the
//! size of the connection's last page, so that many short reads do not each reserve a full page.
//!
//! Invariant: a reservation lasts until the page is answered, even if its connection is closed before.

use std::collections::{BTreeMap, BTreeSet};

use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId};
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Charge, Purpose, Replies, Ticket};
use annulus_net::wire::changes::ChangesRequest;
use annulus_net::wire::scan::Scan;

use crate::delivery::answer::{ConnectionKey, Origin};
use crate::frontend::entry::RequestHandler;
use crate::frontend::native::work::SessionWork;
use crate::frontend::reply_memory::{Demand, ReplyKind, Turn};
use crate::requests::feed;

/// A page is never limited to fewer bytes than this.
const PAGE_SIZE_MIN: usize = 32 << 10;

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

    fn bytes_max(&mut self) -> &mut u32 {
        match self {
            PageQuery::Scan(scan, _) => &mut scan.bytes_max,
            PageQuery::Changes(request) => &mut request.bytes_max,
        }
    }

    /// Whether it may wait seconds for a change. It must not keep memory from other requests meanwhile.
    fn may_idle(&self) -> bool {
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
    charges: BTreeMap<(RequestKey, u64), Charge>,
    /// They stay until all pages of their ID are answered.
    feeds: BTreeSet<(RequestKey, NamespaceId)>,
    page_count: u64,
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

/// Begins a page, or keeps it behind the connection's earlier ones until there is memory.
pub(crate) fn request_page<D: Disk, R: Runtime>(
    requests: &mut RequestHandler<'_, D, R>,
    connection: ConnectionKey,
    work: &mut SessionWork,
    replies: &mut Replies<'_>,
    page: WaitingPage,
) {
    work.pages.push_back(page);
    begin_pages(requests, connection, work, replies);
    if !work.pages.is_empty() {
        work.settle_requests(replies);
    }
}

/// Begins the waiting pages of a connection for which there is memory. Returns whether there were any.
pub(super) fn begin_pages<D: Disk, R: Runtime>(
    requests: &mut RequestHandler<'_, D, R>,
    connection: ConnectionKey,
    work: &mut SessionWork,
    replies: &Replies<'_>,
) -> bool {
    let count = work.pages.len();
    let usage = work.usage(replies);
    while let Some(mut page) = work.pages.pop_front() {
        let budget = requests.cx.memory();
        let size_max = requests.cx.server_info.welcome.limits.message_size_max;
        let requested = Some(*page.query.bytes_max())
            .filter(|it| *it > 0)
            .map_or(size_max, |it| it.min(size_max));
        let is_plentiful = budget.left() >= budget.total() / 2 + requested as usize;
        let last = work.page_size.filter(|_| !is_plentiful && !page.query.may_idle());
        let limit = last.and_then(|it| u32::try_from((2 * it).max(PAGE_SIZE_MIN)).ok());
        let size = limit.map_or(requested, |it| it.min(requested));
        // A page contains at least one record, whatever its size.
        let bytes = (size as usize).max(work.page_size.unwrap_or(0));
        let is_precaution = work.page_size.is_none_or(|it| it <= PAGE_SIZE_MIN);
        if !work.replies.try_read(
            budget,
            usage,
            Demand { bytes, is_precaution, kind: ReplyKind::Final, turn: Turn::Page },
        ) {
            work.pages.push_front(page);
            break;
        }
        work.settle_replies(replies);
        let id = (connection, page.ticket.request_id());
        let pages = &mut requests.connections.reservations;
        if let PageQuery::Changes(request) = &page.query {
            pages.feeds.insert((id, request.namespace));
        }
        let mut charge = Charge::default();
        if !page.query.may_idle() {
            charge.set(budget, Purpose::Expected, bytes);
        }
        pages.page_count += 1;
        pages.charges.insert((id, pages.page_count), charge);
        *page.query.bytes_max() = size;
        let (origin, deadline) = (Origin::Connection(connection, page.ticket), page.deadline);
        match page.query {
            PageQuery::Scan(scan, after) => {
                requests.route_scan(origin, deadline, &Scan { after: &after, ..scan })
            }
            PageQuery::Changes(request) => {
                feed::begin(requests.replication, requests.cx, origin, deadline, 0, *request)
            }
        }
    }
    work.pages.len() < count
}
