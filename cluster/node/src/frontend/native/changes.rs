//! The entrance of CHANGES requests: each is authorized and charged like a page of a scan.

use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Replies, Ticket};
use annulus_net::wire::changes::ChangesRequest;

use crate::context::answer::ConnectionKey;
use crate::context::quotas::Demand;
use crate::frontend::access::Action;
use crate::frontend::audit::Port;
use crate::frontend::entry::{RequestHandler, account, admit, charge};
use crate::frontend::native::pages::{PageQuery, WaitingPage, request_page};
use crate::frontend::native::work::SessionWork;

/// Begins a request of a connection, or refuses it.
#[inline(never)]
pub(in crate::frontend) fn begin<D: Disk, R: Runtime>(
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
        if let Err(failure) = charge(cx, &account, Demand { requests: 1, ..Demand::default() }) {
            return replies.failure(ticket, &failure);
        }
        ticket.set_account(account.number);
        // A page of more than one second's bytes would block the namespace for longer.
        let rate = u32::try_from(account.quota.bytes_per_second).unwrap_or(0);
        request.bytes_max =
            [request.bytes_max, rate].into_iter().filter(|it| *it > 0).min().unwrap_or(0);
    }
    let page = WaitingPage { ticket, deadline, query: PageQuery::Changes(Box::new(request)) };
    request_page(requests, connection, work, replies, page);
}
