//! The encoding of the topology: in the `NAMESPACES` file, in the register, and between nodes.
//!
//! Invariant: what decodes keeps all rules of `map.rs`, and encodes to the same bytes.
//!
//! Generation 4, next id 4, removed-at 4, founding 8, partition bits 1 (with splits in the upper three
//! bits), placement groups in use 1; count of members 2, each: id 4, state 1, weight 4, address, data
//! centre and rack as short bytes; count of layouts 1, each: count 2, then id 4 and weight 4, and if the
//! count's upper bit is set the old replication: placement groups that have any 1, a bit each, and for each
//! replicas in total 1, count of data centres 1, each: replicas 1 and name; if the bit below that is set the
//! old locations: count 2, each: id 4, data centre and rack; if the third bit is set the placement version 1,
//! then for each node: host 4, shards 2; metadata replicas and previous ones: count 1,
//! ids 4; whether there are places 1 (2: and the first layout predates the last split), then one byte a
//! partition of the placement groups in use: layout 3 bits, layout that it moves to 3 bits, stage 2 bits.

use std::collections::BTreeMap;

use annulus_engine::model::PlacementGroup;
use annulus_engine::model::placement_group::PLACEMENT_GROUP_BITS;
use annulus_engine::model::token::PARTITION_BITS_MAX;
use annulus_net::wire::codec::{Malformed, Reader, Write};

use super::{
    ClusterMap, LAYOUTS_MAX, Layout, MEMBERS_MAX, MapMember, MemberState, PLACEMENT_VERSION,
    PartitionPlacement, Stage,
};
use crate::copies::COPIES_MAX;
use crate::copies::{Copies, PlacementGroups};
use crate::hardware::{Hardware, HardwareByNode, SHARD_COUNT_MAX};
use crate::member::NodeInfo;
use crate::member::{NodeId, Weight};
use crate::partitioning::Partitioning;

/// Longest address, data centre or rack, in bytes: a host name of 253 and a port. Releases without
/// format version 3 decode at most 255.
const TEXT_SIZE_MAX: usize = 259;
/// Flag in the count of a layout's nodes: their old replication follows.
const WITH_COPIES: u16 = 1 << 15;
/// Flag in the same count: the nodes' old locations follow. The first release cannot decode it, so it is set
/// only while partitions move because of new locations, and all members have reported that they can.
const WITH_LOCATIONS: u16 = 1 << 14;
/// Flag in the same count: the placement version and the nodes' hardware follow. Only nodes that support
/// format version 3 can decode it.
const WITH_HARDWARE: u16 = 1 << 13;

const _: () =
    assert!(MEMBERS_MAX < WITH_HARDWARE as usize, "a count and three flags in one number");

fn small(count: usize) -> u8 {
    u8::try_from(count).expect("a few")
}

fn count(count: usize) -> u16 {
    u16::try_from(count).expect("at most MEMBERS_MAX")
}

fn nodes(out: &mut Vec<u8>, nodes: &[NodeId]) {
    out.put_u8(small(nodes.len()));
    nodes.iter().for_each(|node| out.put_u32(node.0));
}

fn has_old_copies(layout: &Layout) -> bool {
    layout.copies.iter().next().is_some()
}

impl ClusterMap {
    /// Appends the encoded topology.
    ///
    /// # Panics
    /// When an address or a name is longer than 259 bytes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.generation);
        out.put_u32(self.next_id);
        out.put_u32(self.removed_at);
        out.put_u64(self.founding);
        out.put_u8(u8::try_from(self.partition_bits | self.splits << 5).expect("5 and 3 bits"));
        out.put_u8(self.placement_groups);
        out.put_u16(count(self.members.len()));
        for MapMember { info, state } in &self.members {
            out.put_u32(info.id.0);
            out.put_u8(*state as u8);
            out.put_u32(info.weight.0);
            for text in [&info.peer, &info.dc, &info.rack] {
                assert!(text.len() <= TEXT_SIZE_MAX, "checked when it was entered");
                out.put_short(text.as_bytes());
            }
        }
        out.put_u8(small(self.layouts.len()));
        for layout in &self.layouts {
            let has_copies = has_old_copies(layout);
            let mark = if has_copies { WITH_COPIES } else { 0 };
            let mark = if layout.places.is_empty() { mark } else { mark | WITH_LOCATIONS };
            let mark = if layout.hardware().is_empty() { mark } else { mark | WITH_HARDWARE };
            out.put_u16(count(layout.carriers.len()) | mark);
            for (node, weight) in &layout.carriers {
                out.put_u32(node.0);
                out.put_u32(weight.0);
            }
            if has_copies {
                out.put_u8(
                    layout
                        .copies
                        .iter()
                        .map(|(placement_group, _)| 1 << placement_group.index())
                        .sum(),
                );
            }
            for (_, copies) in layout.copies.iter() {
                out.put_u8(copies.n);
                out.put_u8(small(copies.by_dc.len()));
                for (dc, count) in &copies.by_dc {
                    out.put_u8(*count);
                    out.put_short(dc.as_bytes());
                }
            }
            if !layout.places.is_empty() {
                out.put_u16(count(layout.places.len()));
            }
            for (node, (dc, rack)) in &layout.places {
                out.put_u32(node.0);
                out.put_short(dc.as_bytes());
                out.put_short(rack.as_bytes());
            }
            if !layout.hardware().is_empty() {
                out.put_u8(layout.placement_version());
            }
            for hardware in layout.hardware().values() {
                out.put_u32(hardware.host.0);
                out.put_u16(hardware.shard_count);
            }
        }
        nodes(out, &self.holders);
        nodes(out, &self.former);
        out.put_u8(u8::from(!self.places.is_empty()) + u8::from(self.coarse_first));
        self.places.iter().for_each(|place| out.put_u8(place.to_u8()));
    }

    /// Reads what [`ClusterMap::encode`] wrote.
    ///
    /// # Errors
    /// [`Malformed`] names the first rule broken.
    pub fn decode(reader: &mut Reader<'_>) -> Result<ClusterMap, Malformed> {
        let (generation, next_id, removed_at) = (reader.u32()?, reader.u32()?, reader.u32()?);
        let founding = reader.u64()?;
        let packed = u32::from(reader.u8()?);
        let (partition_bits, splits) = (packed & 31, packed >> 5);
        let placement_groups = reader.u8()?;
        let is_cut = (PLACEMENT_GROUP_BITS..=PARTITION_BITS_MAX).contains(&partition_bits)
            && splits <= partition_bits - PLACEMENT_GROUP_BITS
            && (1..=1 << PLACEMENT_GROUP_BITS).contains(&placement_groups);
        if !is_cut || generation == 0 || removed_at > generation {
            return Err(Malformed("invalid generation or partition count"));
        }
        let members = members(reader, next_id)?;
        let layouts = layouts(reader, &members)?;
        let holders = holders(reader, &members)?;
        let former = holders_or_none(reader, &members)?;
        let (has_locations, coarse_first) = match reader.u8()? {
            0 => (false, false),
            1 => (true, false),
            2 if splits > 0 && layouts.len() > 1 => (true, true),
            _ => return Err(Malformed("unknown kind of partition placement")),
        };
        let mut places = Vec::new();
        if has_locations {
            let partitioning = Partitioning { bits: partition_bits, splits };
            let bytes = reader.bytes(partitioning.partitions(placement_groups).count())?;
            places = bytes.iter().map(|byte| PartitionPlacement::from_u8(*byte)).collect();
        }
        let number_of = |number: u8| usize::from(number) < layouts.len();
        let is_sound = |place: &PartitionPlacement| {
            number_of(place.at)
                && number_of(place.to)
                && (place.stage == Stage::Settled) == (place.at == place.to)
        };
        if !places.iter().all(is_sound) || (!has_locations && layouts.len() != 1) {
            return Err(Malformed("a partition refers to an unknown layout"));
        }
        let map = ClusterMap {
            generation,
            next_id,
            removed_at,
            founding,
            partition_bits,
            placement_groups,
            splits,
            coarse_first,
            members,
            layouts,
            places,
            holders,
            former,
        };
        Ok(map)
    }
}

fn text(reader: &mut Reader<'_>) -> Result<String, Malformed> {
    let bytes = reader.short_bytes()?;
    if bytes.len() > TEXT_SIZE_MAX {
        return Err(Malformed("an address or name is too long"));
    }
    let text = std::str::from_utf8(bytes).map_err(|_| Malformed("a name is not UTF-8"))?;
    Ok(text.to_owned())
}

fn weight(reader: &mut Reader<'_>) -> Result<Weight, Malformed> {
    match Weight(reader.u32()?) {
        weight if weight > Weight(0) && weight <= Weight::MAX => Ok(weight),
        _ => Err(Malformed("invalid node weight")),
    }
}

fn members(reader: &mut Reader<'_>, next_id: u32) -> Result<Vec<MapMember>, Malformed> {
    let count = usize::from(reader.u16()?);
    if count == 0 || count > MEMBERS_MAX {
        return Err(Malformed("too many members"));
    }
    let mut members: Vec<MapMember> = Vec::new();
    for _ in 0..count {
        let id = NodeId(reader.u32()?);
        let state = match reader.u8()? {
            1 => MemberState::Joining,
            2 => MemberState::Up,
            3 => MemberState::Leaving,
            4 => MemberState::Dead,
            _ => return Err(Malformed("unknown state of a member")),
        };
        let weight = weight(reader)?;
        let (peer, dc, rack) = (text(reader)?, text(reader)?, text(reader)?);
        let is_next = members.last().is_none_or(|last| last.info.id < id);
        if id == NodeId(0) || id.0 >= next_id || !is_next {
            return Err(Malformed("the members are out of order"));
        }
        let info = NodeInfo { id, peer, client: String::new(), dc, rack, weight };
        members.push(MapMember { info, state });
    }
    Ok(members)
}

fn is_member(members: &[MapMember], node: NodeId) -> bool {
    members.binary_search_by_key(&node, |member| member.info.id).is_ok()
}

fn layouts(reader: &mut Reader<'_>, members: &[MapMember]) -> Result<Vec<Layout>, Malformed> {
    let count = usize::from(reader.u8()?);
    if count == 0 || count > LAYOUTS_MAX {
        return Err(Malformed("invalid number of layouts"));
    }
    let mut layouts = Vec::with_capacity(count);
    for _ in 0..count {
        let mark = reader.u16()?;
        let mut carriers: Vec<(NodeId, Weight)> = Vec::new();
        for _ in 0..mark & !(WITH_COPIES | WITH_LOCATIONS | WITH_HARDWARE) {
            let carrier = (NodeId(reader.u32()?), weight(reader)?);
            let is_next = carriers.last().is_none_or(|last| last.0 < carrier.0);
            if !is_next || !is_member(members, carrier.0) {
                return Err(Malformed("a layout lists an unknown or duplicate node"));
            }
            carriers.push(carrier);
        }
        if carriers.is_empty() {
            return Err(Malformed("a layout is empty"));
        }
        let mut before = PlacementGroups::default();
        if mark & WITH_COPIES != 0 {
            let placement_groups = reader.u8()?;
            for placement_group in PlacementGroup::all()
                .filter(|placement_group| placement_groups >> placement_group.index() & 1 == 1)
            {
                before.set(placement_group, copies(reader)?);
            }
            if placement_groups == 0 {
                return Err(Malformed(
                    "a layout has previous replica counts for no placement group",
                ));
            }
        }
        let places = match mark & WITH_LOCATIONS {
            0 => BTreeMap::new(),
            _ => decode_locations(reader, &carriers)?,
        };
        if mark & WITH_HARDWARE != 0 {
            before.hardware = decode_hardware(reader, &carriers)?;
        }
        layouts.push(Layout { carriers, copies: before, places });
    }
    let is_old = |last: &Layout| has_old_copies(last) || !last.places.is_empty();
    if layouts.last().is_some_and(is_old) {
        return Err(Malformed("invalid use of previous replica counts"));
    }
    Ok(layouts)
}

fn decode_hardware(
    reader: &mut Reader<'_>,
    carriers: &[(NodeId, Weight)],
) -> Result<HardwareByNode, Malformed> {
    if reader.u8()? != PLACEMENT_VERSION {
        return Err(Malformed("unknown placement version"));
    }
    let mut all = HardwareByNode::new();
    for (node, _) in carriers {
        let (host, shard_count) = (NodeId(reader.u32()?), reader.u16()?);
        all.insert(*node, Hardware { host, shard_count });
        let is_host = all.get(&host).is_some_and(|first| first.host == host);
        if !is_host || !(1..=SHARD_COUNT_MAX).contains(&shard_count) {
            return Err(Malformed("invalid host or number of shards"));
        }
    }
    Ok(all)
}

fn decode_locations(
    reader: &mut Reader<'_>,
    carriers: &[(NodeId, Weight)],
) -> Result<BTreeMap<NodeId, (String, String)>, Malformed> {
    let mut places = BTreeMap::new();
    let count = reader.u16()?;
    for _ in 0..count {
        let node = NodeId(reader.u32()?);
        let is_next = places.last_key_value().is_none_or(|(last, _)| *last < node);
        if !is_next || !carriers.iter().any(|carrier| carrier.0 == node) {
            return Err(Malformed("a position has no node, or a node has two positions"));
        }
        places.insert(node, (text(reader)?, text(reader)?));
    }
    match count {
        0 => Err(Malformed("a layout has previous positions without nodes")),
        _ => Ok(places),
    }
}

fn copies(reader: &mut Reader<'_>) -> Result<Copies, Malformed> {
    let (n, count) = (reader.u8()?, reader.u8()?);
    let mut by_dc = BTreeMap::new();
    for _ in 0..count {
        let (copies, dc) = (reader.u8()?, text(reader)?);
        let is_next = by_dc.last_key_value().is_none_or(|(last, _)| *last < dc);
        if copies == 0 || !is_next {
            return Err(Malformed("a data centre has no replicas, or is listed twice"));
        }
        by_dc.insert(dc, copies);
    }
    let sum: u32 = by_dc.values().map(|copies| u32::from(*copies)).sum();
    if !(1..=COPIES_MAX).contains(&n) || (!by_dc.is_empty() && sum != u32::from(n)) {
        return Err(Malformed("invalid replica count"));
    }
    Ok(Copies { n, by_dc })
}

fn holders(reader: &mut Reader<'_>, members: &[MapMember]) -> Result<Vec<NodeId>, Malformed> {
    match holders_or_none(reader, members)? {
        holders if holders.is_empty() => Err(Malformed("the list of metadata nodes is empty")),
        holders => Ok(holders),
    }
}

fn holders_or_none(
    reader: &mut Reader<'_>,
    members: &[MapMember],
) -> Result<Vec<NodeId>, Malformed> {
    let count = reader.u8()?;
    let mut holders: Vec<NodeId> = Vec::new();
    for _ in 0..count {
        let holder = NodeId(reader.u32()?);
        let is_next = holders.last().is_none_or(|last| *last < holder);
        if !is_next || !is_member(members, holder) {
            return Err(Malformed("unknown or duplicate metadata node"));
        }
        holders.push(holder);
    }
    Ok(holders)
}
