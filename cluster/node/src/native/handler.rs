//! Passes the decoded requests of the native protocol to `entry.rs`.
//!
//! Invariant: the common cases (a read from memory or cache, a blind write) neither allocate nor start a task.

use std::rc::Rc;

use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Arrival, Replies, Ticket};
use annulus_net::wire::batch::{self, Batch};
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::internal::Watch;
use annulus_net::wire::operation::Operation;
use annulus_net::wire::range::OLD_CLIENT;
use annulus_net::wire::request::{Admin, Request};
use annulus_net::wire::response::{BatchResults, Failure};
use annulus_net::wire::scan::{RANGE, Scan};
use annulus_net::wire::status::Status;

use crate::accounting::quotas::Demand;
use crate::commands::{self, AdminRequest, ParseError};
use crate::delivery::answer::{ConnectionKey, Origin};
use crate::frontend::BATCH_RESULT_BYTES_MAX;
use crate::frontend::access::{Action, readable_namespaces};
use crate::frontend::audit::{AuditedClient, Port};
use crate::frontend::entry::{
    account, admit, authorize, charge, demand_of, operation_account, single_account,
};
use crate::native::RequestHandler;
use crate::native::batch_quota::BatchQuota;
use crate::native::connections::{BatchInProgress, BatchReads};
use crate::native::in_order::ParentRequest;
use crate::native::order::OperationTiming;
use crate::native::pages::request_page;
use crate::native::waiting_pages::{PageQuery, WaitingPage};
use crate::native::work::{SessionWork, WaitingBatch, results_too_big};

impl<D: Disk, R: Runtime> RequestHandler<'_, D, R> {
    /// Handles one request of a connection.
    #[inline]
    pub(crate) fn handle(
        &mut self,
        connection: ConnectionKey,
        work: &mut SessionWork,
        replies: &mut Replies<'_>,
        arrival: Arrival,
        request: Request<'_>,
    ) {
        let operation = match request {
            Request::Get(get) => Operation::Get(get),
            Request::Put(put) => Operation::Put(put),
            Request::Delete(delete) => Operation::Delete(delete),
            other => return self.handle_other(connection, work, replies, arrival, other),
        };
        let Arrival { mut ticket, deadline, longs_before } = arrival;
        let moment = OperationTiming { deadline, longs_before };
        if let Err(denial) =
            admit(self.cx, Port::Native, replies.user(), Action::Operation(&operation))
        {
            return replies.failure(ticket, &denial.failure());
        }
        if !replies.supports(operation.namespace()) {
            return replies.failure(ticket, &OLD_CLIENT.into());
        }
        if let Some(account) = single_account(self.cx, replies, &operation) {
            if let Err(failure) = charge(self.cx, &account, demand_of(self.cx, &operation)) {
                return replies.failure(ticket, &failure);
            }
            if operation.opcode() == Opcode::Get {
                ticket.set_account(account.number);
            }
        }
        let parent = ParentRequest::Single(ticket);
        self.execute_in_order(connection, work, replies, parent, moment, &operation);
    }

    #[inline(never)]
    fn handle_other(
        &mut self,
        connection: ConnectionKey,
        work: &mut SessionWork,
        replies: &mut Replies<'_>,
        arrival: Arrival,
        request: Request<'_>,
    ) {
        let Arrival { ticket, deadline, longs_before } = arrival;
        let moment = OperationTiming { deadline, longs_before };
        match request {
            Request::Get(_) | Request::Put(_) | Request::Delete(_) => {
                unreachable!("`handle` executes operations")
            }
            Request::Batch(batch) => {
                match admit(self.cx, Port::Native, replies.user(), Action::Batch(&batch)) {
                    Ok(()) if !work.admits_batch(batch.count()) => {
                        let mut body = Vec::new();
                        batch::encode(&batch.iter().collect::<Vec<_>>(), &mut body);
                        let count = batch.count();
                        work.waiting_batch =
                            Some(Box::new(WaitingBatch { ticket, timing: moment, count, body }));
                        replies.defer_input();
                    }
                    Ok(()) => self.begin_batch(connection, work, replies, ticket, moment, &batch),
                    Err(denial) => replies.failure(ticket, &denial.failure()),
                }
            }
            Request::Scan(scan) => {
                match admit(self.cx, Port::Native, replies.user(), Action::Scan(scan.namespace)) {
                    Ok(()) => self.begin_scan(connection, work, replies, ticket, deadline, scan),
                    Err(denial) => replies.failure(ticket, &denial.failure()),
                }
            }
            Request::Changes(body) if Watch::is_watch(body) => {
                self.begin_watch(connection, replies, ticket, deadline, body);
            }
            Request::Changes(body) => {
                crate::native::changes::begin(
                    self, connection, work, replies, ticket, deadline, body,
                );
            }
            Request::Stats => {
                let command = Ok(AdminRequest::Stats);
                self.handle_command(connection, replies, ticket, deadline, command);
            }
            Request::Admin(Admin { command, json }) => {
                let command = AdminRequest::parse_from_connection(command, json);
                self.handle_command(connection, replies, ticket, deadline, command);
            }
            // The connection answers these itself.
            Request::Hello(_) | Request::Ping(_) => {
                let failure = Failure::new(Status::UNSUPPORTED, "unexpected HELLO or PING");
                replies.failure(ticket, &failure);
            }
        }
    }

    fn begin_scan(
        &mut self,
        connection: ConnectionKey,
        work: &mut SessionWork,
        replies: &mut Replies<'_>,
        mut ticket: Ticket,
        deadline: Instant,
        mut scan: Scan<'_>,
    ) {
        if !replies.supports(scan.namespace) {
            return replies.failure(ticket, &OLD_CLIENT.into());
        }
        if let Some(account) = account(self.cx, scan.namespace) {
            let (own, now) = (Rc::clone(&account), self.cx.now);
            let account = if replies.is_hedged() { account.for_hedge(now) } else { account };
            // The first attempt of a hedged page has already yielded to the application.
            let is_page = scan.flags & RANGE == 0 && account.number == own.number;
            let demand = Demand { requests: 1, is_page, ..Demand::default() };
            if let Err(failure) = charge(self.cx, &account, demand) {
                return replies.failure(ticket, &failure);
            }
            ticket.set_account(account.number);
            scan.bytes_max = own.limit_page_size(now, scan.bytes_max);
        }
        let page = WaitingPage { ticket, deadline, query: PageQuery::of_scan(&scan) };
        request_page(self, connection, work, replies, page);
    }

    fn handle_command(
        &mut self,
        connection: ConnectionKey,
        replies: &mut Replies<'_>,
        ticket: Ticket,
        deadline: Instant,
        mut command: Result<AdminRequest, ParseError>,
    ) {
        let action = command.as_ref().map_or(Action::InvalidCommand, Action::Command);
        match admit(self.cx, Port::Native, replies.user(), action) {
            Ok(()) => {
                if matches!(command, Ok(AdminRequest::NsList))
                    && let Some(list) =
                        commands::list_for_older_client(&self.cx.schema, |id| replies.supports(id))
                {
                    return replies.json(ticket, list.to_string().into());
                }
                if let Ok(AdminRequest::Slow(query)) = &mut command {
                    query.readable = readable_namespaces(&self.cx.schema, replies.user());
                }
                let client = AuditedClient::of(Port::Native, replies.user(), replies.client_ip());
                let origin = Origin::Connection(connection, ticket);
                self.router().route_audited_command(client, origin, deadline, command);
            }
            Err(denial) => replies.failure(ticket, &denial.failure()),
        }
    }

    /// Begins the batch that has waited for memory, if there is one and it may begin.
    pub(crate) fn begin_waiting_batch(
        &mut self,
        connection: ConnectionKey,
        work: &mut SessionWork,
        replies: &mut Replies<'_>,
    ) {
        let is_admitted = work.waiting_batch.as_ref().is_some_and(|it| work.admits_batch(it.count));
        let Some(waiting) = work.waiting_batch.take_if(|_| is_admitted) else { return };
        let WaitingBatch { ticket, timing, body, .. } = *waiting;
        match Batch::decode(&body, &self.cx.server_info.decode_context()) {
            Ok(batch) => self.begin_batch(connection, work, replies, ticket, timing, &batch),
            Err(refusal) => replies.failure(ticket, &refusal.into()),
        }
    }

    fn begin_batch(
        &mut self,
        connection: ConnectionKey,
        work: &mut SessionWork,
        replies: &mut Replies<'_>,
        ticket: Ticket,
        moment: OperationTiming,
        batch: &Batch<'_>,
    ) {
        self.cx.metrics.borrow_mut().counters.batches += 1;
        let id = self.connections.next_batch;
        self.connections.next_batch += 1;
        let mut results = BatchResults::new(batch.count());
        let mut quota = BatchQuota::default();
        let (mut reads, before) = (BatchReads::default(), work.batch_bytes);
        work.batches += 1;
        for (index, operation) in (0u32..).zip(batch.iter()) {
            let verb = operation.opcode();
            let action = Action::Operation(&operation);
            if let Err(denial) = authorize(self.cx, Port::Native, replies.user(), action) {
                results.failure(index, verb, &denial.failure());
                continue;
            }
            if !replies.supports(operation.namespace()) {
                results.failure(index, verb, &OLD_CLIENT.into());
                continue;
            }
            if verb == Opcode::Get && results.size() > BATCH_RESULT_BYTES_MAX {
                results.failure(index, verb, &results_too_big());
                continue;
            }
            if let Some(account) = operation_account(self.cx, replies, &operation)
                && let Err(failure) = quota.charge(self.cx, &account, index, &operation)
            {
                // Drivers retry a batch that is refused as a whole.
                if index == 0 && failure.status == Status::RATE_LIMITED {
                    work.end_batch(0);
                    return replies.failure(ticket, &failure);
                }
                results.failure(index, verb, &failure);
                continue;
            }
            let remaining = results.remaining();
            let parent = ParentRequest::Batch(&mut results, id, index);
            self.execute_in_order(connection, work, replies, parent, moment, &operation);
            if verb == Opcode::Get && results.remaining() == remaining {
                reads.push(index, &operation);
            }
        }
        let read_bytes = work.batch_bytes - before;
        if results.is_complete() {
            work.end_batch(read_bytes);
            self.cx.admission.answered();
            replies.batch(ticket, results);
        } else {
            let charged_reads = quota.reads;
            let waiting = BatchInProgress {
                connection,
                ticket: Some(ticket),
                results,
                charged_reads,
                read_bytes,
                timing: moment,
                reads,
            };
            self.connections.batches.insert(id, waiting);
        }
    }
}
