// Statuses and the body of an error reply.

package wire

import (
	"strconv"
	"strings"
	"time"
)

// Status is the result of one attempt. Its number determines its class.
type Status uint16

// The statuses that the driver distinguishes.
const (
	OK             Status = 0
	NotFound       Status = 1
	ConditionFalse Status = 2
	BadRequest     Status = 64
	Unsupported    Status = 65
	Denied         Status = 66
	TooBig         Status = 67
	BadContext     Status = 68
	NoNamespace    Status = 70
	WrongCluster   Status = 72
	OldID          Status = 74
	ItemsMismatch  Status = 75
	Busy           Status = 96
	Unavailable    Status = 97
	RateLimited    Status = 98
	ClockSkew      Status = 101
	ShuttingDown   Status = 102
	Expired        Status = 103
	PastCap        Status = 106
)

// Answered reports whether the request was executed.
func (s Status) Answered() bool { return s < 64 }

// Refused reports whether the request was not executed, and another attempt would not be either.
func (s Status) Refused() bool { return s >= 64 && s < 96 }

// Unknown reports whether the request may have been executed.
func (s Status) Unknown() bool { return s >= 128 }

var statusNames = map[Status]string{
	0: "OK", 1: "NOT_FOUND", 2: "CONDITION_FALSE",
	64: "BAD_REQUEST", 65: "UNSUPPORTED", 66: "DENIED", 67: "TOO_BIG", 68: "BAD_CONTEXT", 69: "CORRUPT",
	70: "NO_NAMESPACE", 71: "SIBLINGS_FULL", 72: "WRONG_CLUSTER", 73: "FAILED", 74: "OLD_ID", 75: "ITEMS_MISMATCH",
	76: "CURSOR_TOO_OLD", 77: "CURSOR_OTHER_CLUSTER", 78: "CURSOR_OTHER_NAMESPACE", 79: "NO_FEED",
	80: "NOT_INTEGER", 81: "OVERFLOW",
	96: "BUSY", 97: "UNAVAILABLE", 98: "RATE_LIMITED", 99: "FULL", 100: "STALE_EPOCH", 101: "CLOCK_SKEW",
	102: "SHUTTING_DOWN", 103: "EXPIRED", 104: "WRONG_SHARD", 105: "STALE_UNAVAILABLE", 106: "PAST_CAP",
	128: "MAY_BE_APPLIED",
}

func (s Status) String() string {
	if name, known := statusNames[s]; known {
		return name
	}
	return "status " + strconv.Itoa(int(s))
}

// A Failure is an error reply or a CLOSE, or the driver's own refusal to send a request.
type Failure struct {
	Status     Status
	RetryAfter time.Duration
	Detail     uint64
	Message    string
}

func (f *Failure) Error() string {
	if f.Message == "" {
		return f.Status.String()
	}
	return f.Message + " (" + f.Status.String() + ")"
}

// DecodeFailure decodes an error body.
func DecodeFailure(status Status, body []byte) (*Failure, error) {
	d := decoder{rest: body}
	f := &Failure{Status: status, RetryAfter: time.Duration(d.u32()) * time.Millisecond}
	d.take(3) // Acknowledgement counts.
	d.require(d.u8() == 0)
	f.Detail = d.u64()
	d.require(len(d.rest) <= 1024)
	f.Message = strings.ToValidUTF8(string(d.take(uint32(len(d.rest)))), "?")
	return f, d.end()
}
