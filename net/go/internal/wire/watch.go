// WATCH, which waits for a linearizable key to change, or for a turn at a lock.

package wire

// The flag of CHANGES that makes it a WATCH.
const watchFlag, watchFlagOffset = 8, 12

// A WatchKind states what a WATCH waits for.
type WatchKind uint16

// The kinds. All but the first require FeatureCoordination.
const (
	WatchPlain  WatchKind = iota
	WatchChange           // An unchanged reply omits the data.
	WatchQueue
	WatchCancel
)

// Watch is the body of a WATCH request.
type Watch struct {
	Kind     WatchKind
	WaitMs   uint32
	Version  Version // Zero for an absent key.
	Waiter   uint64
	WaitedUs uint64
	Key      string
}

// Append encodes the request.
func (w *Watch) Append(b []byte, namespace uint32) []byte {
	b = le.AppendUint32(le.AppendUint32(b, namespace), w.WaitMs)
	b = le.AppendUint16(le.AppendUint16(b, 0), uint16(len(w.Key)))
	b = w.Version.append(le.AppendUint16(le.AppendUint16(b, watchFlag), uint16(w.Kind)))
	if w.Kind != WatchPlain {
		b = le.AppendUint64(le.AppendUint64(b, w.Waiter), w.WaitedUs)
	}
	return append(b, w.Key...)
}

// IsWatch reports whether a request is a WATCH.
func IsWatch(opcode Opcode, body []byte) bool {
	return opcode == OpChanges && len(body) > watchFlagOffset && body[watchFlagOffset]&watchFlag != 0
}

// DecodeTurn decodes the reply to WatchQueue.
func DecodeTurn(body []byte) (hasTurn bool, _ error) {
	d := decoder{rest: body}
	turn := d.u8()
	d.require(turn <= 1)
	return turn == 1, d.end()
}
