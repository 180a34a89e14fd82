// Errors, their classes, and statuses.

package annulus

import (
	"errors"
	"fmt"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/wire"
)

// The classes of errors. Every [Error] matches exactly one of them with [errors.Is].
var (
	// ErrRefused means that nothing was written, and that the same call would be refused again.
	ErrRefused = errors.New("annulus: refused")

	// ErrNotStarted means that nothing was written. The driver has already retried, but a later call may succeed.
	ErrNotStarted = errors.New("annulus: not started")

	// ErrMayBeApplied means that the write takes effect once or not at all, possibly later. With
	// [Config.RepeatWrites], an lww write can take effect more than once.
	ErrMayBeApplied = errors.New("annulus: the write may have been applied")

	// ErrConditionFalse means that nothing was written, because the write's condition was false.
	ErrConditionFalse = errors.New("annulus: condition false")
)

// ErrNotFound is returned as it is for a key that is absent, deleted or expired.
var ErrNotFound = errors.New("annulus: key not found")

// ErrDeleteKey is for the function of [Namespace.Update], which returns it to delete the key. No call fails with it.
var ErrDeleteKey = errors.New("annulus: delete the key")

// Causes that [errors.Is] finds in an [Error], in addition to its class.
var (
	// ErrSiblings reports several values where the caller expects one.
	ErrSiblings = errors.New("the key has siblings: use Read or Update, and merge the values")

	// ErrCursorInvalid stands for the statuses that begin with CURSOR_. Discard the feed's records, and begin a full copy.
	ErrCursorInvalid = errors.New("the cursor is no longer valid")

	// ErrClosed reports a call on a closed client.
	ErrClosed = cluster.ErrClosed
)

// An Error describes all attempts of a failed call. [errors.Is] matches its Class, its Status and its Err.
type Error struct {
	// Class is [ErrRefused], [ErrNotStarted], [ErrMayBeApplied] or [ErrConditionFalse].
	Class error

	// Status, Message and Detail are from the last error reply, or from the driver's own check of the arguments. They
	// are zero if there was neither. Detail depends on the status; for [StatusTooBig] it is the limit.
	Status  Status
	Message string
	Detail  uint64

	// Current is the key's version after a false condition, or zero if the key is absent.
	Current Version

	// Err is any other cause, such as [context.DeadlineExceeded] or a network error.
	Err error

	lacksBudget bool
}

func newError(class error, failure *wire.Failure, cause error) *Error {
	e := &Error{Class: class, Err: cause}
	if failure != nil {
		e.Status, e.Message, e.Detail = Status(failure.Status), failure.Message, failure.Detail
	} else if found := (*wire.Failure)(nil); errors.As(cause, &found) {
		e.Status = Status(found.Status) // The text of the cause contains the message.
	}
	return e
}

func refusal(status wire.Status, message string) error {
	return &Error{Class: ErrRefused, Status: Status(status), Message: message}
}

func checkLimit(what string, size int, limit uint32) error {
	if uint64(size) <= uint64(limit) {
		return nil
	}
	message := fmt.Sprintf("the size of the %s is %d bytes, and the limit is %d", what, size, limit)
	return &Error{Class: ErrRefused, Status: StatusTooBig, Message: message, Detail: uint64(limit)}
}

func (e *Error) Error() string {
	text := fmt.Sprint(e.Class)
	switch {
	case e.Message != "":
		text += ": " + e.Message + " (" + e.Status.Error() + ")"
	case e.Status != 0 && e.Err == nil:
		text += ": " + e.Status.Error()
	}
	if e.Err != nil {
		text += ": " + e.Err.Error()
	}
	if e.lacksBudget {
		text += "; the client's retry budget is empty"
	}
	return text
}

// Is matches the class and the status.
func (e *Error) Is(target error) bool {
	if target == ErrCursorInvalid {
		return e.Status >= StatusCursorTooOld && e.Status <= StatusCursorOtherNamespace
	}
	return target == e.Class || (e.Status != 0 && target == error(e.Status))
}

// Unwrap returns Err.
func (e *Error) Unwrap() error { return e.Err }

// A Status is the reason for an error reply, and a target for [errors.Is]. It describes only one attempt, so use the
// error's class to decide whether a write may have been applied.
type Status uint16

// The statuses of the error reference. Later servers may send others.
const (
	StatusBadRequest           Status = 64
	StatusUnsupported          Status = 65
	StatusDenied               Status = 66
	StatusTooBig               Status = 67
	StatusBadContext           Status = 68
	StatusCorrupt              Status = 69
	StatusNoNamespace          Status = 70
	StatusSiblingsFull         Status = 71
	StatusWrongCluster         Status = 72
	StatusFailed               Status = 73
	StatusOldID                Status = 74
	StatusItemsMismatch        Status = 75
	StatusCursorTooOld         Status = 76
	StatusCursorOtherCluster   Status = 77
	StatusCursorOtherNamespace Status = 78
	StatusNoFeed               Status = 79
	StatusNotInteger           Status = 80
	StatusOverflow             Status = 81
	StatusBusy                 Status = 96
	StatusUnavailable          Status = 97
	StatusRateLimited          Status = 98
	StatusFull                 Status = 99
	StatusClockSkew            Status = 101
	StatusShuttingDown         Status = 102
	StatusExpired              Status = 103
	StatusStaleUnavailable     Status = 105
	StatusPastCap              Status = 106
)

// Error returns the name of the status, such as "RATE_LIMITED".
func (s Status) Error() string { return wire.Status(s).String() }
