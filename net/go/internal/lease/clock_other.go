//go:build !linux

// Systems on which the standard library cannot read CLOCK_BOOTTIME.

package lease

import "time"

func bootClock() time.Duration { return wallClock() }
