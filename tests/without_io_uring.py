#!/usr/bin/env python3
"""Runs a command as a default container would: a seccomp filter refuses io_uring, and 64 KiB may be locked.

Usage: tests/without_io_uring.py [--only-enter] COMMAND [ARGUMENT...]

With --only-enter, the only restriction is that io_uring_enter is refused.
"""

import ctypes
import errno
import os
import resource
import struct
import sys

# io_uring_setup, io_uring_enter and io_uring_register have these numbers on x86-64 and arm64.
SETUP, ENTER, REGISTER = 425, 426, 427
LOCKED_BYTES = 64 << 10

# From linux/filter.h, linux/seccomp.h and linux/prctl.h.
LOAD_WORD, JUMP_IF_ABOVE, JUMP_IF_AT_LEAST, RETURN = 0x20, 0x25, 0x35, 0x06
ALLOW, FAIL_WITH = 0x7FFF_0000, 0x0005_0000
SET_SECCOMP, SET_NO_NEW_PRIVILEGES, MODE_FILTER = 22, 38, 2


def refuse_io_uring(first_call: int = SETUP, last_call: int = REGISTER) -> None:
    """Installs the filter for this process and its children."""
    # Each instruction: operation, instructions to skip if true and if false, operand.
    instructions = [
        (LOAD_WORD, 0, 0, 0),
        (JUMP_IF_AT_LEAST, 0, 2, first_call),
        (JUMP_IF_ABOVE, 1, 0, last_call),
        (RETURN, 0, 0, FAIL_WITH | errno.EPERM),
        (RETURN, 0, 0, ALLOW),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *it) for it in instructions))
    program = ctypes.create_string_buffer(struct.pack("HP", len(instructions), ctypes.addressof(code)))
    libc = ctypes.CDLL(None, use_errno=True)
    for call in [(SET_NO_NEW_PRIVILEGES, 1, 0), (SET_SECCOMP, MODE_FILTER, ctypes.addressof(program))]:
        if libc.prctl(*(ctypes.c_ulong(it) for it in (*call, 0, 0))) != 0:
            sys.exit(f"cannot install the seccomp filter: {os.strerror(ctypes.get_errno())}")


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    if sys.argv[1] == "--only-enter":
        refuse_io_uring(ENTER, ENTER)
        os.execvp(sys.argv[2], sys.argv[2:])
    refuse_io_uring()
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (LOCKED_BYTES, LOCKED_BYTES))
    os.execvp(sys.argv[1], sys.argv[1:])


if __name__ == "__main__":
    main()
