//! The client driver. It is implemented in `annulus-client`, on which applications should depend instead.

pub use annulus_client::{
    Access, BatchAnswer, BatchOperation, BlockingClient, BlockingNamespace, ChangeBatch,
    ChangeBatches, ChangeFeed, ChangesOptions, Client, ClientOptions, Context, Cursor,
    DeleteRangeError, Error, InvalidCursor, Item, Items, Login, Namespace, Pipeline, Preset,
    RangeOptions, RangeReader, Read, ReadOptions, Records, Resolver, Result, ScanOptions, Scanner,
    Sibling, Tls, WriteOptions, Written, block_on, item_key, split_item_key,
};
#[doc(hidden)]
pub use annulus_client::{UnreachableCause, pem};
