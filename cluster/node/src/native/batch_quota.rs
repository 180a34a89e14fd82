//! Charges the operations of a batch to the quotas of their namespaces.
//!
//! Invariant: once a rate limit has admitted one operation of a batch, it admits the later ones too. A batch that is
//! larger than one second's rate can therefore succeed. The storage quota refuses single puts.

use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::operation::Operation;
use annulus_net::wire::response::Failure;

use crate::accounting::quotas::Account;
use crate::context::Context;
use crate::frontend::entry;

/// The quotas that have admitted the operations of one batch so far.
#[derive(Debug, Default)]
pub(crate) struct BatchQuota {
    /// The numbers of the accounts that have admitted an operation.
    admitted: Vec<u16>,
    /// The index and the account number of each admitted read.
    pub(crate) reads: Vec<(u32, u16)>,
}

impl BatchQuota {
    /// Charges the operation with this index, unless its quota refuses it.
    #[inline(never)]
    pub(crate) fn charge<'a, D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        account: &'a Account,
        index: u32,
        operation: &Operation<'_>,
    ) -> Result<(), Failure<'a>> {
        let demand = entry::demand_of(cx, operation);
        if self.admitted.contains(&account.number) {
            account.check_storage(demand.grows)?;
            account.charge(demand);
        } else if index == 0 {
            // The first operation stands for the batch in the connection's count of refusals.
            entry::charge(cx, account, demand)?;
            self.admitted.push(account.number);
        } else {
            account.check(cx.now, demand.grows)?;
            account.charge(demand);
            self.admitted.push(account.number);
        }
        if matches!(operation, Operation::Get(_)) {
            self.reads.push((index, account.number));
        }
        Ok(())
    }
}
