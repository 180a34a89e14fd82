//! Requests for pages of scans, range reads and change feeds: each waits here until there is memory for its reply.
//!
//! While memory is plentiful, a page may have the size that its client requests. Otherwise it is limited to twice the
//! size of the connection's last page, so that many short reads do not each reserve a full page.
//!
//! Invariant: a reservation lasts until the page is answered, even if its connection is closed before.

use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Charge, Purpose, Replies};
use annulus_net::wire::scan::Scan;

use crate::delivery::answer::{ConnectionKey, Origin};
use crate::frontend::reply_memory::{Demand, ReplyKind, Turn};
use crate::native::RequestHandler;
use crate::native::waiting_pages::{PageQuery, WaitingPage};
use crate::native::work::SessionWork;
use crate::requests::feed;

/// A page is never limited to fewer bytes than this.
const PAGE_SIZE_MIN: usize = 32 << 10;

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
                requests.router().route_scan(origin, deadline, &Scan { after: &after, ..scan })
            }
            PageQuery::Changes(request) => {
                feed::begin(requests.replication, requests.cx, origin, deadline, 0, *request)
            }
        }
    }
    work.pages.len() < count
}
