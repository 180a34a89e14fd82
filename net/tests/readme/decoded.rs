//! The decoded fields of `vectors.json`. They are read from the frames by the tables of the protocol page, not by the
//! codec that wrote the frames, and must account for every byte.

use std::collections::BTreeMap;

use annulus_net::hex;
use annulus_net::wire::frame::{REPLY, flag};
use annulus_net::wire::scan::RANGE;
use annulus_net::wire::{Opcode, OperationFlags};

const VERSION: &str = "timestamp:8 sequence:8 origin:4";
const WATERMARK: &str = "cluster:16 feed:8 generation:8 timestamp:8 namespace:4 reserved:4";
const POSITION: &str = "node:4 shard:4 ring:8 offset:8";
const TOKENS: &str = "first:8 last:8";

/// Reads bytes into the members of a JSON object.
struct Object<'a> {
    rest: &'a [u8],
    members: Vec<String>,
    numbers: BTreeMap<&'static str, usize>,
}

impl<'a> Object<'a> {
    fn new(rest: &'a [u8]) -> Object<'a> {
        Object { rest, members: Vec::new(), numbers: BTreeMap::new() }
    }

    fn json(&self) -> String {
        format!("{{{}}}", self.members.join(", "))
    }

    fn add(&mut self, name: &str, value: &str) {
        self.members.push(format!("\"{name}\": {value}"));
    }

    fn take(&mut self, size: usize) -> &'a [u8] {
        self.rest.split_off(..size).expect("the frame contains the field")
    }

    /// Reads the integers of a layout such as `name:size name:size`.
    fn integers(&mut self, layout: &'static str) -> &mut Self {
        for (name, size) in layout.split_whitespace().filter_map(|field| field.split_once(':')) {
            let bytes = self.take(size.parse().expect("a size"));
            let value = bytes.iter().rev().fold(0, |value, byte| value << 8 | u128::from(*byte));
            self.numbers.insert(name, value.try_into().unwrap_or(usize::MAX));
            match (name, bytes.len()) {
                ("reserved", _) => assert_eq!(value, 0),
                (_, ..=4) => self.add(name, &value.to_string()),
                // Many JSON parsers round numbers above 2^53.
                _ => self.add(name, &format!("\"{value:#x}\"")),
            }
        }
        self
    }

    /// The value of the field `size`, or the remaining bytes if that name is empty.
    fn sized(&mut self, size: &str) -> &'a [u8] {
        self.take(if size.is_empty() { self.rest.len() } else { self.numbers[size] })
    }

    fn bytes(&mut self, name: &str, size: &str) -> &mut Self {
        let digits = hex::encode(self.sized(size));
        self.add(name, &format!("\"{digits}\""));
        self
    }

    fn text(&mut self, name: &str, size: &str) -> &mut Self {
        let text = std::str::from_utf8(self.sized(size)).expect("text");
        self.add(name, &format!("\"{}\"", text.replace('"', "\\\"")));
        self
    }

    fn inner(&mut self, read: &impl Fn(&mut Object<'a>)) -> String {
        let mut inner = Object::new(self.rest);
        read(&mut inner);
        self.rest = inner.rest;
        inner.json()
    }

    fn object(&mut self, name: &str, read: impl Fn(&mut Object<'a>)) -> &mut Self {
        let json = self.inner(&read);
        self.add(name, &json);
        self
    }

    fn group(&mut self, name: &str, layout: &'static str) -> &mut Self {
        self.object(name, |it| _ = it.integers(layout))
    }

    fn list(&mut self, name: &str, count: &str, read: impl Fn(&mut Object<'a>)) -> &mut Self {
        let items: Vec<String> = (0..self.numbers[count]).map(|_| self.inner(&read)).collect();
        self.add(name, &format!("[{}]", items.join(", ")));
        self
    }

    fn has(&self, field: &str, bits: impl Into<usize>) -> bool {
        self.numbers[field] & bits.into() != 0
    }

    fn opcode(&self, field: &str) -> Opcode {
        self.numbers[field].try_into().ok().and_then(Opcode::from_u8).expect("a known opcode")
    }
}

/// The members `header` and `body` for a frame of the client protocol.
pub(crate) fn members(name: &str, frame: &[u8]) -> String {
    let is_reply = name.ends_with("-reply");
    let mut header = Object::new(frame);
    header.integers(match is_reply {
        true => "body_size:4 request_id:4 window:4 status:2",
        false => "body_size:4 request_id:4 time:4 map_hint:2",
    });
    header.integers("opcode:1 flags:1 body_checksum:4 header_checksum:4");
    assert_eq!(header.has("opcode", REPLY), is_reply);
    let mut body = Object::new(header.rest);
    if header.has("flags", flag::SLICE) {
        body.integers("total:4 offset:4").bytes("piece", "");
    } else if name == "watch-request" {
        body.integers("namespace:4 wait_ms:4 key_flags:2 key_size:2 flags:2 reserved:2");
        body.group("version", VERSION).bytes("key", "key_size");
    } else if name == "watch-reply" {
        reply(&mut body, Opcode::Get, header.numbers["status"]);
    } else if is_reply {
        reply(&mut body, header.opcode("opcode"), header.numbers["status"]);
    } else {
        request(&mut body, header.opcode("opcode"));
    }
    assert!(body.rest.is_empty(), "bytes remain after {}", body.json());
    format!("\n   \"header\": {},\n   \"body\": {}", header.json(), body.json())
}

fn request(body: &mut Object<'_>, opcode: Opcode) {
    match opcode {
        Opcode::Hello => {
            body.integers("magic:8 version_min:2 version_max:2 shard:4 features:8 cluster:16");
            body.integers("wants:4 name_size:2 credential_size:2");
            body.text("name", "name_size").bytes("credential", "credential_size");
        }
        Opcode::Ping => _ = body.bytes("payload", ""),
        Opcode::Get | Opcode::Put | Opcode::Delete => operation(body),
        Opcode::Batch => {
            _ = body.integers("count:4 reserved:4").list("entries", "count", operation)
        }
        Opcode::Scan => {
            body.integers("namespace:4 count_max:4 bytes_max:4 flags:2 after_size:2")
                .integers(TOKENS);
            match body.has("flags", RANGE) {
                false => body.bytes("after", "after_size"),
                true => body.object("selection", |it| {
                    it.integers("level:1 reserved:1 group_size:2 from_size:2 to_size:2");
                    it.bytes("group", "group_size")
                        .bytes("from", "from_size")
                        .bytes("to", "to_size");
                }),
            };
        }
        Opcode::Admin => {
            _ = body.integers("name_size:2").text("name", "name_size").text("json", "")
        }
        Opcode::Changes => {
            body.integers("namespace:4 wait_ms:4 bytes_max:4 flags:2 range_count:2");
            body.integers("prefix_size:2 after_size:2 reserved:4");
            body.group("since", WATERMARK).group("position", POSITION).integers("from:8");
            body.list("ranges", "range_count", |it| _ = it.integers(TOKENS));
            body.bytes("prefix", "prefix_size").bytes("after", "after_size");
        }
        Opcode::Stats | Opcode::Close => {}
    }
}

fn operation(body: &mut Object<'_>) {
    body.integers("namespace:4 level:1 primary:1 durable:1 verb:1 flags:2 key_size:2 argument:4");
    if body.has("flags", OperationFlags::IF_VERSION.0) {
        body.group("version", VERSION);
    }
    if body.has("flags", OperationFlags::TTL.0) {
        body.integers("ttl:8");
    }
    if body.has("flags", OperationFlags::CONTEXT.0) {
        body.integers("context_size:2").bytes("context", "context_size");
    }
    if body.has("flags", OperationFlags::ONCE.0) {
        body.integers("client:8 number:8");
    }
    body.bytes("key", "key_size");
    if body.opcode("verb") == Opcode::Put {
        body.bytes("value", "argument");
    }
}

fn reply(body: &mut Object<'_>, opcode: Opcode, status: usize) {
    match opcode {
        _ if status >= 64 => {
            body.integers("retry_after_ms:4 acks:1 primary:1 durable:1 reserved:1 detail:8");
            body.text("message", "");
        }
        Opcode::Hello => welcome(body),
        Opcode::Ping => _ = body.bytes("payload", ""),
        Opcode::Get => {
            body.integers("as_of:8 value_count:2 context_size:2 answers:1 primaries:1 reserved:2");
            body.list("values", "value_count", |it| {
                it.group("version", VERSION)
                    .integers("value_size:4 expiry:8")
                    .bytes("value", "value_size");
            });
            body.bytes("context", "context_size");
        }
        Opcode::Put | Opcode::Delete => {
            body.group("version", VERSION).integers("acks:1 primary:1 durable:1 reserved:1");
            body.integers("window_ms:4 context_size:2 reserved:2").bytes("context", "context_size");
        }
        Opcode::Batch => {
            body.integers("count:4 reserved:4").list("entries", "count", |it| {
                it.integers("index:4 body_size:4 status:2 verb:1 reserved:1");
                let (verb, status) = (it.opcode("verb"), it.numbers["status"]);
                it.object("body", |it| reply(it, verb, status));
            });
        }
        Opcode::Scan => page(body),
        Opcode::Changes => {
            body.group("watermark", WATERMARK).group("position", POSITION);
            body.integers("present:8 slowest_node:4 range_count:4");
            body.list("unserved", "range_count", |it| _ = it.integers(TOKENS)).object("page", page);
        }
        Opcode::Stats | Opcode::Admin | Opcode::Close => _ = body.text("json", ""),
    }
}

fn welcome(body: &mut Object<'_>) {
    body.integers(
        "magic:8 version:2 partition_bits:2 shard_count:4 shard:4 node:4 features:8 cluster:16 \
         hash_seed:8 map_version:8 wall_us:8 key_size_max:4 value_size_max:4 batch_count_max:4 \
         message_size_max:4 in_flight_max:4 in_flight_bytes_max:4 run_count:4 node_count:2 \
         namespace_count:2",
    );
    body.list("runs", "run_count", |it| {
        it.integers("partition_count:4 replica_count:2 reserved:2");
        it.list("replicas", "replica_count", |it| _ = it.integers("node:4 shard:4"));
    });
    body.list("nodes", "node_count", |it| {
        it.integers("id:4 shard_count:4 address_size:2").text("address", "address_size");
    });
    body.list("namespaces", "namespace_count", |it| {
        it.integers("id:4 mode:1 reserved:1 name_size:2").text("name", "name_size");
    });
    // The feature GROWTH.
    if body.has("features", 16_u8) {
        body.group(
            "more",
            "size:4 ttl_ms_max:8 context_size_max:4 ping_size_max:4 deadline_ms:4 frame_ms:4 \
             message_ms:4 idle_ms:4",
        );
    }
    body.list("places", "node_count", |it| {
        it.integers("dc_size:2")
            .text("dc", "dc_size")
            .integers("rack_size:2")
            .text("rack", "rack_size");
    });
}

fn page(body: &mut Object<'_>) {
    body.integers("count:4 end:1 reserved:1 next_size:2 next:8").bytes("after", "next_size");
    body.list("records", "count", |it| {
        it.integers("token:8").group("version", VERSION);
        it.integers("value_size:4 expiry:8 key_size:2 kind:1 reserved:1");
        it.bytes("key", "key_size").bytes("value", "value_size");
    });
}
