// CLOCK_BOOTTIME, which a step of the wall clock does not affect.

package lease

import (
	"syscall"
	"time"
	"unsafe"
)

func bootClock() time.Duration {
	const clockBoottime = 7
	var now syscall.Timespec
	// SAFETY: the kernel writes one Timespec, and keeps no pointer to it.
	if _, _, err := syscall.RawSyscall(syscall.SYS_CLOCK_GETTIME, clockBoottime, uintptr(unsafe.Pointer(&now)), 0); err != 0 {
		return wallClock()
	}
	return time.Duration(now.Nano())
}
