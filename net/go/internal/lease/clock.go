// Time that also passes while the host is suspended, which Go's monotonic clock and timers do not count.

package lease

import "time"

// readClock has an arbitrary origin, and runs during a suspension. Tests replace it.
var readClock = bootClock

// An Instant is a reading of both clocks.
type Instant struct {
	monotonic time.Time
	boot      time.Duration
}

// Now reads the clocks.
func Now() Instant { return Instant{time.Now(), readClock()} }

// Age returns the time since the instant, by the clock that has advanced more.
func (i Instant) Age() time.Duration { return i.ageAt(Now()) }

func (i Instant) ageAt(now Instant) time.Duration {
	return max(now.monotonic.Sub(i.monotonic), now.boot-i.boot)
}

// wallClock stands in for CLOCK_BOOTTIME. A step forward can end a lease early, but a step back extends none.
func wallClock() time.Duration { return time.Duration(time.Now().UnixNano()) }
