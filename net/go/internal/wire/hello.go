// HELLO, which negotiates a connection and returns the server metadata, and ADMIN.

package wire

import "math"

const (
	magic           = "ANNULUS\x00"
	protocolVersion = 1

	// AnyShard lets the server choose a connection's shard.
	AnyShard = math.MaxUint32

	// shardCountMax bounds the driver's tables of connections. A node has at most 256 shards.
	shardCountMax = 4096
)

// Features is a set of protocol features.
type Features uint64

// The features, all of which the driver requests.
const (
	FeatureOnce Features = 1 << iota
	FeatureMap
	FeatureMoment
	FeatureNoContext
	FeatureGrowth
	FeatureReads
	FeatureItems
	FeatureChanges
	FeatureDeadline
	FeatureHedge
	FeatureAdd
	FeatureWatch
	FeatureShares
	FeatureIPs
	FeatureHedged
	FeatureCoordination

	AllFeatures Features = 1<<iota - 1
)

// Lists selects the lists of a HELLO reply.
type Lists uint32

// The lists.
const (
	ListMap Lists = 1 << iota
	ListNodes
	ListNamespaces
	ListLocations

	AllLists Lists = 1<<iota - 1
)

// ListIPs adds the IP addresses of host names to ListNodes. It requires FeatureIPs.
const ListIPs Lists = 16

// HelloRequest is the body of a HELLO request.
type HelloRequest struct {
	Shard      uint32
	Features   Features
	Cluster    [16]byte
	Lists      Lists
	Name       string
	Credential []byte
}

// Append encodes the request.
func (h *HelloRequest) Append(b []byte) []byte {
	b = le.AppendUint16(le.AppendUint16(append(b, magic...), protocolVersion), protocolVersion)
	b = le.AppendUint64(le.AppendUint32(b, h.Shard), uint64(h.Features))
	b = le.AppendUint32(append(b, h.Cluster[:]...), uint32(h.Lists))
	b = le.AppendUint16(le.AppendUint16(b, uint16(len(h.Name))), uint16(len(h.Credential)))
	return append(append(b, h.Name...), h.Credential...)
}

// Server describes the features and limits of the node at the other end of a connection.
type Server struct {
	Features         Features
	KeySizeMax       uint32
	ValueSizeMax     uint32
	BatchCountMax    uint32
	MessageSizeMax   uint32
	InFlightMax      uint32
	InFlightBytesMax uint32
	ContextSizeMax   uint32
	TTLMsMax         uint64
}

// Has reports whether the connection may use a feature.
func (s *Server) Has(feature Features) bool { return s.Features&feature != 0 }

// Hello is the body of a HELLO reply.
type Hello struct {
	Server
	PartitionBits uint16
	Shard         uint32
	Node          uint32
	Cluster       [16]byte
	HashSeed      uint64
	MapVersion    uint64
	WallUs        uint64
	HedgeDelayUs  uint32
	Runs          []Run
	Nodes         []Node
	Namespaces    []Namespace
}

// A Run is a range of partitions with the same replicas. It begins where the previous run ends.
type Run struct {
	End      uint32 // Exclusive.
	Replicas []Replica
}

// A Replica is one shard of one node.
type Replica struct{ Node, Shard uint32 }

// Node is an entry in the list of nodes.
type Node struct {
	ID         uint32
	Address    string // With ListIPs, a space and an IP address can follow.
	DataCentre string
}

// Mode states how a namespace treats concurrent writes.
type Mode uint8

// The modes that the driver distinguishes.
const (
	LWW          Mode = 0
	Linearizable Mode = 2
)

// Namespace is an entry in the list of namespaces.
type Namespace struct {
	ID   uint32
	Mode Mode
	Name string
}

// HasItems reports whether the namespace contains ordered items.
func (n *Namespace) HasItems() bool { return n.ID>>31 != 0 }

// IsNewerThan reports whether the namespace was created after another one, of either kind.
func (n *Namespace) IsNewerThan(other *Namespace) bool { return n.ID<<1 > other.ID<<1 }

// DecodeHello decodes the reply to a HELLO that requested the given lists.
func DecodeHello(body []byte, lists Lists) (*Hello, error) {
	d := &decoder{rest: body}
	d.require(string(d.take(8)) == magic && d.u16() == protocolVersion)
	h := &Hello{PartitionBits: d.u16()}
	shardCount := d.u32()
	h.Shard, h.Node, h.Features = d.u32(), d.u32(), Features(d.u64())
	d.require(h.PartitionBits <= 19 && h.Shard < min(shardCount, shardCountMax))
	h.Cluster, h.HashSeed, h.MapVersion, h.WallUs = [16]byte(d.fixed(16)), d.u64(), d.u64(), d.u64()
	h.KeySizeMax, h.ValueSizeMax = min(d.u32(), math.MaxUint16), d.u32()
	h.BatchCountMax, h.MessageSizeMax, h.InFlightMax, h.InFlightBytesMax = d.u32(), d.u32(), d.u32(), d.u32()
	runCount, nodeCount, namespaceCount := d.u32(), d.u16(), d.u16()

	h.Runs = decodeRuns(d, runCount, 1<<h.PartitionBits)
	h.Nodes = list[Node](d, uint32(nodeCount), 10)
	for i := range h.Nodes {
		h.Nodes[i].ID = d.u32()
		d.u32() // The shard count.
		h.Nodes[i].Address = d.text()
	}
	h.Namespaces = list[Namespace](d, uint32(namespaceCount), 8)
	for i := range h.Namespaces {
		id, mode := d.u32(), d.u8()
		d.require(d.u8() == 0)
		h.Namespaces[i] = Namespace{ID: id, Mode: Mode(mode), Name: d.text()}
	}
	h.TTLMsMax, h.ContextSizeMax = 1<<45, 512
	if h.Has(FeatureGrowth) {
		more := decoder{rest: d.take(d.u32())}
		h.TTLMsMax, h.ContextSizeMax = more.u64(), min(more.u32(), math.MaxUint16)
		d.require(!more.bad)
		// Zero from a server that sends fewer fields.
		more.take(20)
		h.HedgeDelayUs = more.u32()
	}
	if lists&ListLocations != 0 {
		for i := range h.Nodes {
			h.Nodes[i].DataCentre = d.text()
			d.text() // The rack.
		}
	}
	return h, d.end()
}

func decodeRuns(d *decoder, count, partitions uint32) []Run {
	runs := list[Run](d, count, 8)
	var end uint32
	for i := range runs {
		size, replicaCount := d.u32(), d.u16()
		d.require(d.u16() == 0 && size <= partitions-end)
		end += size
		runs[i] = Run{End: end, Replicas: list[Replica](d, uint32(replicaCount), 8)}
		for j := range runs[i].Replicas {
			runs[i].Replicas[j] = Replica{Node: d.u32(), Shard: d.u32()}
			d.require(runs[i].Replicas[j].Shard < shardCountMax)
		}
	}
	d.require(count == 0 || end == partitions)
	return runs
}

// AppendAdmin encodes an ADMIN request.
func AppendAdmin(b []byte, command string, arguments []byte) []byte {
	return append(append(le.AppendUint16(b, uint16(len(command))), command...), arguments...)
}
