//! The entrance of CHANGES requests: each is authorized and charged like a page of a scan.

use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Replies, Ticket};
use annulus_net::wire::changes::ChangesRequest;

use crate::accounting::quotas::Demand;
use crate::delivery::answer::ConnectionKey;
use crate::frontend::access::Action;
use crate::frontend::audit::Port;
use crate::frontend::entry::{account, admit, charge};
use crate::native::RequestHandler;
use crate::native::pages::request_page;
use crate::native::waiting_pages::{PageQuery, WaitingPage};
use crate::native::work::SessionWork;

/// Begins a request of a connection, or refuses it.
#[inline(never)]
pub(crate) fn begin<D: Disk, R: Runtime>(
    requests: &mut RequestHandler<'_, D, R>,
    connection: ConnectionKey,
    work: &mut SessionWork,
    replies: &mut Replies<'_>,
    mut ticket: Ticket,
    deadline: Instant,
    body: &[u8],
) {
    let cx = &mut *requests.cx;
    let mut request = match ChangesRequest::decode(body) {
        Ok(request) => request,
        Err(refusal) => return replies.failure(ticket, &refusal.into()),
    };
    if let Err(denial) = admit(cx, Port::Native, replies.user(), Action::Changes(request.namespace))
    {
        return replies.failure(ticket, &denial.failure());
    }
    if let Some(account) = account(cx, request.namespace) {
        let demand = Demand { requests: 1, is_page: true, ..Demand::default() };
        if let Err(failure) = charge(cx, &account, demand) {
            return replies.failure(ticket, &failure);
        }
        ticket.set_account(account.number);
        request.bytes_max = account.limit_page_size(cx.now, request.bytes_max);
    }
    let page = WaitingPage { ticket, deadline, query: PageQuery::Changes(Box::new(request)) };
    request_page(requests, connection, work, replies, page);
}
