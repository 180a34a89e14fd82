//! Conversion of data directories of the first release, whose single nodes had no cluster: each becomes the
//! first node of its own. Also finds out whether a single node has ever been used.
//!
//! Invariant: no stored data is lost or changes its meaning; an interrupted conversion is completed by the
//! next start. The directory is converted when its `NAMESPACES` lists the node as a member.

use annulus_cluster::linearizable::value;
use annulus_engine::driver::RingDisk;
use annulus_engine::identity::Identity;
use annulus_engine::model::limits::MEMBER_SEQUENCE_MIN;
use annulus_engine::model::{NamespaceId, Record, Timestamp, Token, TokenRange};
use annulus_engine::recover::OpenOptions;
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Condition, Merge, Mutation, ScanRequest, Shard};
use annulus_node::metadata::namespaces::{Mode, Schema};

use crate::error::NodeError;
use crate::layout::dir_name;
use crate::node::Node;
use crate::start::initial::{bootstrap_single_node, random_numbers};

/// Records that are scanned between two writes.
const PAGE: usize = 256;

/// Converts the data. Returns the schema of a cluster of this node alone, with its existing namespaces.
pub(crate) async fn convert(
    node: &Node,
    disk: &RingDisk,
    runtime: &impl Runtime,
    found: &Identity,
    kept: Schema,
    disk_total: u64,
) -> Result<Schema, NodeError> {
    let registers: Vec<NamespaceId> = kept
        .iter()
        .filter(|namespace| namespace.mode == Mode::Linearizable)
        .map(|namespace| namespace.id)
        .collect();
    if !registers.is_empty() {
        convert_registers(node, disk, runtime, found, &registers, disk_total).await?;
    }
    let kept = match kept.origin() {
        0 => kept.with_origin(random_numbers()?[0] | 1),
        _ => kept,
    };
    bootstrap_single_node(node, kept, found.cluster, found.partition_bits)
}

/// Single nodes stored the values of linearizable namespaces without a header. The sequence of a write shows
/// which have none, except where an earlier release had accepted the loss of a part of the log: from then on
/// it numbered writes as members do. Those values are written again here, with their header. Opens each shard
/// once more for that, with the identity of the single node.
async fn convert_registers(
    node: &Node,
    disk: &RingDisk,
    runtime: &impl Runtime,
    found: &Identity,
    registers: &[NamespaceId],
    disk_total: u64,
) -> Result<(), NodeError> {
    for shard in 0..found.shard_count {
        let shard =
            open(node, disk, runtime, &Identity { shard, ..*found }, disk_total, false).await?;
        let issued = shard.issued(Token::MIN, found.node);
        if issued.is_some_and(|sequence| sequence >= MEMBER_SEQUENCE_MIN) {
            for namespace in registers {
                add_headers(&shard, runtime, *namespace).await?;
            }
        }
        shard.close().await?;
    }
    Ok(())
}

/// Opens a shard before the node runs. A member's shard `is_replicated`, that of the first release's single node is not.
async fn open<R: Runtime>(
    node: &Node,
    disk: &RingDisk,
    runtime: &R,
    identity: &Identity,
    disk_total: u64,
    is_replicated: bool,
) -> Result<Shard<RingDisk, R>, NodeError> {
    let config = node.config();
    let mut options = config.engine_options(identity.shard_count, disk_total)?;
    if is_replicated {
        (options.replicated, options.alone) = (true, true);
    }
    let name = dir_name(identity.shard as usize);
    let found = node.data_dirs.iter().find(|dir| dir.join(&name).exists());
    let dir = found.unwrap_or(&config.data_dir).join(name);
    let mut open = OpenOptions::default();
    open.limits = config.table_limits(&config.budget(identity.shard_count)?);
    Ok(Shard::open_with_options(disk.clone(), runtime.clone(), &dir, identity, options, open)
        .await?)
}

/// Whether a node that was always alone has no user, no namespace except `default`, and no record.
pub(super) async fn is_unused(
    node: &Node,
    disk: &RingDisk,
    runtime: &impl Runtime,
    found: &Identity,
    schema: &Schema,
    disk_total: u64,
) -> Result<bool, NodeError> {
    let mut is_used = schema.requires_login() || schema.iter().any(|it| it.name != "default");
    let range = TokenRange { first: Token::MIN, last: Token::MAX };
    let request = ScanRequest { range, after: None, namespace: None, newer_than: Timestamp::ZERO };
    for shard in 0..found.shard_count {
        if is_used {
            break;
        }
        let shard =
            open(node, disk, runtime, &Identity { shard, ..*found }, disk_total, true).await?;
        let mut visit = |_: &annulus_engine::model::RecordRef<'_>| {
            is_used = true;
            false
        };
        let rest = shard.scan(&request, &mut visit).await?;
        is_used |= rest.is_some();
        shard.close().await?;
    }
    Ok(!is_used)
}

async fn add_headers<R: Runtime>(
    shard: &Shard<RingDisk, R>,
    runtime: &R,
    namespace: NamespaceId,
) -> annulus_engine::Result<()> {
    let mut place = Some((Token::MIN, Vec::new()));
    while let Some((first, key)) = place {
        let mut without: Vec<Record> = Vec::new();
        let request = ScanRequest {
            range: TokenRange { first, last: Token::MAX },
            after: (!key.is_empty()).then_some((namespace, key.as_slice())),
            namespace: Some(namespace),
            newer_than: Timestamp::ZERO,
        };
        let mut seen = 0;
        let mut visit = |record: &annulus_engine::model::RecordRef<'_>| {
            seen += 1;
            without.extend(value::with_missing_header(record));
            seen < PAGE
        };
        place = shard.scan(&request, &mut visit).await?;
        for record in without {
            let mutation = Mutation {
                token: record.token,
                namespace,
                merge: Merge::LastWriteWins,
                key: &record.key,
                value: Some(record.value.as_slice().into()),
                expiry_ms: record.expiry_ms,
                context: None,
                condition: Condition::None,
            };
            let applied = loop {
                match shard.apply(&mutation, runtime.wall()) {
                    Err(annulus_engine::Error::Busy { .. }) => {
                        runtime.sleep_until(runtime.now().after_nanos(1_000_000)).await;
                    }
                    applied => break applied?,
                }
            };
            shard.wait_visible(applied.lsn).await?;
        }
    }
    Ok(())
}
