// The options of calls.

package annulus

import (
	"math"
	"time"

	"annulus.invalid/annulus/internal/wire"
)

// An Option changes one call. A call refuses an option that does not apply to it.
type Option struct {
	name  string
	uses  use
	apply func(*options)
}

// use is a set of the calls that accept options.
type use uint16

const (
	forGet use = 1 << iota
	forPut
	forDelete
	forUpdate
	forBatch
	forScan
	forScanPages
	forRange
	forDeleteRange
	forChanges
	forAdmin
	forAdd
	forLock
	forMirror

	// The operations of a batch share its timeout, so an option for one operation needs this use too.
	forOperation
)

type options struct {
	op                wire.Op // The levels, flags and optional fields.
	timeout           time.Duration
	scan              uint16 // Scan flags.
	limit             int
	prefix            string
	follow            bool
	allowsMissing     bool
	reportsExpiry     bool
	pageSize          int
	segment, segments uint64
	wait              time.Duration
	owner             string
	invalid           string // Why an option's argument is refused.
}

func applyOptions(call use, opts []Option) (options, error) {
	if len(opts) == 0 {
		return options{}, nil
	}
	var o options
	for _, option := range opts {
		if option.apply == nil {
			continue
		}
		if option.uses&call != call {
			return options{}, refusal(wire.BadRequest, "the option "+option.name+" does not apply to this call")
		}
		option.apply(&o)
	}
	o.require(o.op.Flags&wire.IfAbsent == 0 || o.op.Flags&wire.IfVersion == 0, "IfAbsent and IfVersion exclude each other")
	if o.invalid != "" {
		return options{}, refusal(wire.BadRequest, o.invalid)
	}
	return o, nil
}

func (o *options) require(condition bool, message string) {
	if !condition {
		o.invalid = message
	}
}

// Timeout replaces [Config.Timeout] for one call, or for each page of an iterator.
func Timeout(d time.Duration) Option {
	return Option{"Timeout", ^(forOperation | forLock | forMirror), func(o *options) {
		o.timeout = d
		o.require(d > 0, "the timeout must be positive")
	}}
}

// A Level is a consistency level: one of the constants, or a number of replicas such as Level(2). Zero is the default.
type Level uint8

// The consistency levels.
const (
	One    Level = 1
	Quorum Level = 64 // A majority of all replicas.
	All    Level = 65 // Every replica.
	Local  Level = 66 // A majority in the client's data centre.
	Each   Level = 67 // A majority in every data centre.
)

// Consistency replaces the namespace's consistency level, R or W. It does not apply to scans and feeds.
func Consistency(level Level) Option {
	const uses = forGet | forPut | forDelete | forUpdate | forBatch | forRange | forDeleteRange | forOperation
	return Option{"Consistency", uses, func(o *options) { o.op.Level = uint8(level) }}
}

// Primary sets how many of the responding nodes must be replicas of the key rather than fallback replicas: PR or PW.
func Primary(level Level) Option {
	return Option{"Primary", forGet | forPut | forDelete | forOperation, func(o *options) { o.op.Primary = uint8(level) }}
}

// Durable sets how many nodes must have synced a put or delete to disk: DW.
func Durable(level Level) Option {
	return Option{"Durable", forPut | forDelete | forOperation, func(o *options) { o.op.Durable = uint8(level) }}
}

// MaxStaleness makes a read of a key fail unless it reflects every write that is older than d.
func MaxStaleness(d time.Duration) Option {
	return Option{"MaxStaleness", forGet | forOperation, func(o *options) {
		o.op.StalenessMs = uint32(min(millisecondsIn(d), math.MaxUint32))
		o.require(d > 0, "the maximum staleness must be positive")
	}}
}

// StaleOK makes a read that cannot meet its [MaxStaleness] return the freshest data instead of an error. See [Entry.AsOf].
func StaleOK() Option {
	return Option{"StaleOK", forGet | forOperation, func(o *options) { o.op.Flags |= wire.StaleOK }}
}

// millisecondsIn rounds a positive duration up.
func millisecondsIn(d time.Duration) uint64 { return uint64((d-1)/time.Millisecond + 1) }

// TTL makes the value of a put or an update expire after d, which must be positive.
func TTL(d time.Duration) Option {
	return Option{"TTL", forAdd | forLock | forPut | forUpdate | forOperation, func(o *options) {
		o.op.Flags, o.op.TTL = o.op.Flags|wire.WithTTL, millisecondsIn(d)
		o.require(d > 0, "the TTL must be positive; for a value that never expires, use ExpiresAt(time.Time{})")
	}}
}

// ExpiresAt makes the value of a put or an update expire at t, or at once if t has passed. With the zero time, the value
// never expires, even if the namespace has a default TTL.
func ExpiresAt(t time.Time) Option {
	return Option{"ExpiresAt", forAdd | forPut | forUpdate | forOperation, func(o *options) { setExpiry(&o.op, t) }}
}

func setExpiry(op *wire.Op, t time.Time) {
	op.Flags, op.TTL = op.Flags|wire.WithTTL, wire.TTLNever
	if !t.IsZero() {
		op.TTL = wire.TTLAbsolute + uint64(max(t.UnixMilli()-wire.EpochUnixMs, 1)) // The server refuses zero.
	}
}

// IfAbsent makes a put fail with [ErrConditionFalse] if the key has a value. In a cluster, conditions are exact only in a
// linearizable namespace.
func IfAbsent() Option {
	return Option{"IfAbsent", forPut | forOperation, func(o *options) { o.op.Flags |= wire.IfAbsent }}
}

// IfVersion makes a put or delete fail with [ErrConditionFalse] unless the key has this version.
func IfVersion(version Version) Option {
	return Option{"IfVersion", forPut | forDelete | forOperation, func(o *options) {
		o.op.Flags, o.op.Version = o.op.Flags|wire.IfVersion, wire.Version(version)
	}}
}

// WithContext makes a put or delete replace the values that an earlier read or write of the key has seen. Pass the
// [Entry.Context] or [Written.Context].
func WithContext(context []byte) Option {
	return Option{"WithContext", forPut | forDelete | forOperation, func(o *options) { o.op.Context = context }}
}

// MaxWait makes [Namespace.Lock] fail with [ErrConditionFalse] if the lock is still held after d. Zero tries once.
func MaxWait(d time.Duration) Option {
	return Option{"MaxWait", forLock, func(o *options) {
		o.wait = min(d, timeoutMax)
		o.require(d >= 0, "the maximum wait must not be negative")
	}}
}

// Owner appends a space and a text, such as the holder's address, to the 32 random digits that a lock's key stores.
func Owner(text string) Option {
	return Option{"Owner", forLock, func(o *options) { o.owner = text }}
}

// KeysOnly makes a scan or range omit the data of all values.
func KeysOnly() Option {
	return Option{"KeysOnly", forScan | forScanPages | forRange, func(o *options) { o.scan |= wire.ScanKeysOnly }}
}

// Reverse makes a range begin with the greatest item.
func Reverse() Option {
	return Option{"Reverse", forRange, func(o *options) { o.scan |= wire.ScanReverse }}
}

// Limit ends a scan or range after count keys, which must be positive. It is cheaper than leaving the loop early.
func Limit(count int) Option {
	return Option{"Limit", forScan | forRange, func(o *options) {
		o.limit = count
		o.require(count > 0, "the limit must be positive")
	}}
}

// PageSize limits each page of [Namespace.ScanPages] to count keys, which must be positive.
func PageSize(count int) Option {
	return Option{"PageSize", forScanPages, func(o *options) {
		o.pageSize = min(count, math.MaxInt32)
		o.require(count > 0, "the page size must be positive")
	}}
}

// Segment restricts a scan to one of count disjoint parts, which can run in parallel. The index counts from zero.
func Segment(index, count int) Option {
	return Option{"Segment", forScan | forScanPages, func(o *options) {
		o.segment, o.segments = uint64(index), uint64(count)
		o.require(index >= 0 && index < count && count <= math.MaxInt32, "the index of a segment must be from 0 to count-1")
	}}
}

// AllowMissingNodes makes a feed continue, and end, without the writes that only a crashed or unreachable node may have.
// [Cursor.MissingNodes] then names those nodes, and a reader that continues from the cursor receives their writes later.
// A [Mirror] becomes ready, and counts as current, without those writes.
func AllowMissingNodes() Option {
	return Option{"AllowMissingNodes", forChanges | forMirror, func(o *options) { o.allowsMissing = true }}
}

// KeyPrefix restricts a feed to the keys, or the groups of items, that begin with prefix.
func KeyPrefix(prefix string) Option {
	return Option{"KeyPrefix", forChanges, func(o *options) { o.prefix = prefix }}
}

// ReportExpiry makes a feed deliver a delete with [Change.Expired] when a value has expired, and omit renewals: puts that
// change only the expiry time of a value with a TTL. The delete has the version of the value, and replaces that value.
//
// The reader keeps about 200 bytes for each key with a TTL, and reads a key to confirm its expiry. If it continues from
// a cursor, it first reads a full copy to find those keys, and can repeat earlier deletes.
func ReportExpiry() Option {
	return Option{"ReportExpiry", forChanges, func(o *options) { o.reportsExpiry = true }}
}

// Follow makes a feed wait for further changes instead of ending when it has caught up. Without the option [Timeout],
// the feed also outlasts any outage.
func Follow() Option {
	return Option{"Follow", forChanges, func(o *options) { o.follow = true }}
}
