//! Gossip and its bytes: reports that a member makes of itself, and claims about the status of members,
//! which any member may pass on.
//!
//! Invariants: a message that carries gossip has at most [`GOSSIP_MESSAGE_SIZE_MAX`] bytes in total;
//! no member suspects itself, and two reporters are distinct. Gossip does not define who is a member:
//! claims about unknown nodes are decoded and ignored.
//!
//! ```text
//! gossip   count (1) | report ... | count (1) | claim ...
//! report   node (4) incarnation (8) heartbeat (8) health (8 x 8)
//! claim    0 node (4) incarnation (8)                     alive
//!          1 node (4) incarnation (8) reporter (4)        suspect
//!          2 node (4) incarnation (8) reporters (4, 4)    down; the smaller first
//! ```

use annulus_net::wire::codec::{Malformed, Reader, Write};

use crate::member::NodeId;

/// Largest message that carries gossip, in bytes: it fits one packet of any network.
pub const GOSSIP_MESSAGE_SIZE_MAX: usize = 1200;
/// Bytes of a report.
pub(crate) const REPORT_SIZE: usize = 84;
/// Most entries of a list: its count has one byte.
const COUNT_MAX: usize = 255;

/// Health that a member reports of itself. Here it only matters that greater epochs are newer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct NodeHealth {
    /// Load, in thousandths of its capacity.
    pub load: u64,
    /// Its request rates and latencies, as `annulus_node::health::Traffic` encodes them. Earlier releases send 0.
    pub heat: u64,
    /// How full its disk is.
    pub disk_level: u64,
    /// Its faults, as the bits of `annulus_node::health::Faults`. Earlier releases send 0.
    pub oldest_hint: u64,
    /// Newest schema that it has.
    pub settings_epoch: u64,
    /// Newest topology that it has.
    pub members_epoch: u64,
    /// Size of its data, in bytes.
    pub data_bytes: u64,
    /// Free space on its disk, in bytes.
    pub free_bytes: u64,
}

/// A member's report of itself, which proves that it was alive at this incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Report {
    /// The member.
    pub node: NodeId,
    /// Its incarnation.
    pub incarnation: u64,
    /// A counter that always grows, from 0 in each boot epoch.
    pub heartbeat: u64,
    /// Its health.
    pub health: NodeHealth,
}

/// Claimed status of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimedStatus {
    /// It is alive.
    Alive,
    /// It replied neither to `reporter` nor to the helpers of that one.
    Suspect {
        /// The member that suspects it.
        reporter: NodeId,
    },
    /// It replied to neither reporter, and did not refute the suspicion in time.
    Down {
        /// Two members that suspected it, the smaller id first.
        reporters: [NodeId; 2],
    },
}

/// A claim about a member at an incarnation: a greater incarnation supersedes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The member.
    pub node: NodeId,
    /// Below `u64::MAX`, so that it can be refuted.
    pub incarnation: u64,
    /// Its status.
    pub said: ClaimedStatus,
}

/// Gossip in probes and exchanges.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Gossip {
    /// Reports; the sender's own is the first.
    pub reports: Vec<Report>,
    /// Claims.
    pub claims: Vec<Claim>,
}

impl Claim {
    /// Size of its encoding, in bytes.
    pub(crate) fn size(&self) -> usize {
        match self.said {
            ClaimedStatus::Alive => 13,
            ClaimedStatus::Suspect { .. } => 17,
            ClaimedStatus::Down { .. } => 21,
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(match self.said {
            ClaimedStatus::Alive => 0,
            ClaimedStatus::Suspect { .. } => 1,
            ClaimedStatus::Down { .. } => 2,
        });
        out.put_u32(self.node.0);
        out.put_u64(self.incarnation);
        match self.said {
            ClaimedStatus::Alive => {}
            ClaimedStatus::Suspect { reporter } => out.put_u32(reporter.0),
            ClaimedStatus::Down { reporters } => reporters.iter().for_each(|it| out.put_u32(it.0)),
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Claim, Malformed> {
        let kind = reader.u8()?;
        let node = NodeId(reader.u32()?);
        let incarnation = incarnation(reader)?;
        let claimed = match kind {
            0 => ClaimedStatus::Alive,
            1 => ClaimedStatus::Suspect { reporter: NodeId(reader.u32()?) },
            2 => ClaimedStatus::Down { reporters: [NodeId(reader.u32()?), NodeId(reader.u32()?)] },
            _ => return Err(Malformed("unknown kind of claim")),
        };
        match claimed {
            ClaimedStatus::Suspect { reporter } if reporter == node => {
                Err(Malformed("a member suspects itself"))
            }
            ClaimedStatus::Down { reporters } if reporters.contains(&node) => {
                Err(Malformed("a member suspects itself"))
            }
            ClaimedStatus::Down { reporters: [first, second] } if first >= second => {
                Err(Malformed("reporters are duplicated or out of order"))
            }
            claimed => Ok(Claim { node, incarnation, said: claimed }),
        }
    }
}

impl Report {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.node.0);
        out.put_u64(self.incarnation);
        out.put_u64(self.heartbeat);
        let NodeHealth {
            load,
            heat,
            disk_level,
            oldest_hint,
            settings_epoch,
            members_epoch,
            data_bytes,
            free_bytes,
        } = self.health;
        for number in [load, heat, disk_level, oldest_hint, settings_epoch, members_epoch] {
            out.put_u64(number);
        }
        out.put_u64(data_bytes);
        out.put_u64(free_bytes);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Report, Malformed> {
        Ok(Report {
            node: NodeId(reader.u32()?),
            incarnation: incarnation(reader)?,
            heartbeat: reader.u64()?,
            health: NodeHealth {
                load: reader.u64()?,
                heat: reader.u64()?,
                disk_level: reader.u64()?,
                oldest_hint: reader.u64()?,
                settings_epoch: reader.u64()?,
                members_epoch: reader.u64()?,
                data_bytes: reader.u64()?,
                free_bytes: reader.u64()?,
            },
        })
    }
}

impl Gossip {
    /// Appends its bytes.
    ///
    /// # Panics
    /// If a list is longer than its count can represent, which cannot fit a message of
    /// [`GOSSIP_MESSAGE_SIZE_MAX`] bytes.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_count(out, self.reports.len());
        self.reports.iter().for_each(|report| report.encode(out));
        put_count(out, self.claims.len());
        self.claims.iter().for_each(|claim| claim.encode(out));
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Gossip, Malformed> {
        let count = usize::from(reader.u8()?);
        if count > reader.remaining() / REPORT_SIZE {
            return Err(Malformed("list is longer than the message"));
        }
        let reports = (0..count).map(|_| Report::decode(reader)).collect::<Result<_, _>>()?;
        let count = usize::from(reader.u8()?);
        if count > reader.remaining() / 13 {
            return Err(Malformed("list is longer than the message"));
        }
        let claims = (0..count).map(|_| Claim::decode(reader)).collect::<Result<_, _>>()?;
        Ok(Gossip { reports, claims })
    }
}

fn put_count(out: &mut Vec<u8>, count: usize) {
    assert!(count <= COUNT_MAX, "the size of the message bounds its lists");
    out.put_u8(u8::try_from(count).expect("just checked"));
}

fn incarnation(reader: &mut Reader<'_>) -> Result<u64, Malformed> {
    match reader.u64()? {
        u64::MAX => Err(Malformed("incarnation out of range")),
        incarnation => Ok(incarnation),
    }
}
