//! Shares the script caches of the nodes, because a client's connections may arrive at any node.
//!
//! ```text
//! SCRIPT LOAD, SCRIPT FLUSH -> this node's cache -> all nodes that are up -> their replies -> the client's reply
//! EVALSHA, not in the cache -> all nodes that are up -> the first text -> this node's cache -> EVALSHA again
//! ```
//! The first line keeps a script when its node fails. The second serves a node that missed the script, or has restarted
//! or joined since. Nodes of earlier releases reply `UNSUPPORTED`, which counts as having no script.
//!
//! Invariant: a node computes the digest of each text that it receives. A lost, late or repeated message can therefore
//! only decide whether a digest is known, never which script it runs. A receiver neither compiles the script nor sends
//! further requests, and its cache applies the same bounds as for its own clients.

use std::sync::Arc;

use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::status::Status;
use annulus_redis::internal::script::Digest;
use annulus_redis::internal::script::cache::{self, RedisScripts, ShardScripts};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use crate::Replication;
use crate::commands::redis::{REDIS_SCRIPTS, ScriptRequest, SharedScript};
use crate::context::done::Done;
use crate::delivery::answer::Origin;
use crate::operator::redis_options::send_to_live_nodes;
use crate::redis::RedisHandler;

/// Longest wait for the other nodes, in nanoseconds.
const SHARING_NANOS: u64 = 1_000_000_000;

/// The form in which a script is sent to another node.
pub(crate) fn encode(text: &[u8], origin: cache::Origin) -> SharedScript {
    SharedScript { text_base64: STANDARD.encode(text), is_loaded: origin == cache::Origin::Load }
}

/// Sends the request to the other nodes. Answers `origin` when one has sent a script, all have replied, or the time
/// is up.
pub(crate) fn request<D: Disk, R: Runtime>(
    handler: &mut RedisHandler<'_, D, R>,
    origin: Origin,
    request: &ScriptRequest,
) {
    let scripts = handler.connections.scripts.as_ref().expect("the command was accepted");
    let (scripts, cx) = (Arc::clone(scripts.shared()), &mut *handler.cx);
    let Replication { forwards, .. } = &mut *handler.replication;
    let (deadline, json) =
        (cx.now.after_nanos(SHARING_NANOS), serde_json::json!(request).to_string());
    let sent = send_to_live_nodes(cx, forwards, deadline, REDIS_SCRIPTS, &json);
    let mut replies: FuturesUnordered<_> = sent.into_iter().map(|(_, reply)| reply).collect();
    cx.spawn(async move {
        while let Some(reply) = replies.next().await {
            if let Ok((Status::OK, body)) = reply
                && let Ok(Some(script)) = serde_json::from_slice(&body)
                && adopt(&scripts, &script).is_some()
            {
                break;
            }
        }
        Done::Admin { origin, reply: Ok(Vec::new()) }
    });
}

/// Executes the request of another node. Returns the script that it asks for, if this node has it.
pub(crate) fn serve(scripts: &mut ShardScripts, request: &ScriptRequest) -> Option<SharedScript> {
    match request {
        ScriptRequest::Load(script) => _ = adopt(scripts.shared(), script),
        ScriptRequest::Flush => scripts.flush(),
        ScriptRequest::Find(digest) => {
            let (script, origin) = scripts.find_with_origin(Digest::parse(digest.as_bytes())?)?;
            return Some(encode(&script.text, origin));
        }
    }
    None
}

/// Adds a script of another node to the cache. `None` if it is invalid.
fn adopt(scripts: &RedisScripts, script: &SharedScript) -> Option<()> {
    let origin = if script.is_loaded { cache::Origin::Load } else { cache::Origin::Eval };
    cache::adopt(scripts, &STANDARD.decode(&script.text_base64).ok()?, origin).ok()
}
