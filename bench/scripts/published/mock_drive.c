// A slow drive for one node with `--io threads`, loaded with LD_PRELOAD. The node's files must be in memory.
//
// The drive transfers MOCK_DRIVE_MB_PER_S, and serves reads and writes one at a time, in the order of their arrival.
// It adds the nanoseconds for which it is busy to the 64-bit counter in the file MOCK_DRIVE_COUNTER.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

static constexpr int64_t NANOS_PER_SECOND = 1'000'000'000;

static typeof(preadv2) *real_read, *real_write;
static int64_t mb_per_s;
static _Atomic int64_t *busy_nanos;
// When the last queued transfer ends, on the monotonic clock.
static _Atomic int64_t idle_at_nanos;

[[gnu::constructor]] static void start() {
    const char *rate = getenv("MOCK_DRIVE_MB_PER_S"), *path = getenv("MOCK_DRIVE_COUNTER");
    int counter = path ? open(path, O_RDWR) : -1;
    busy_nanos = mmap(nullptr, sizeof *busy_nanos, PROT_READ | PROT_WRITE, MAP_SHARED, counter, 0);
    mb_per_s = rate ? atol(rate) : 0;
    real_read = dlsym(RTLD_NEXT, "preadv2");
    real_write = dlsym(RTLD_NEXT, "pwritev2");
    if (busy_nanos == MAP_FAILED || mb_per_s <= 0 || !real_read || !real_write) {
        fputs("cannot start the mock drive: check MOCK_DRIVE_MB_PER_S and MOCK_DRIVE_COUNTER\n", stderr);
        _exit(2);
    }
    close(counter);
}

static void await_transfer(const struct iovec *buffers, int count) {
    int64_t nanos = 0;
    for (int index = 0; index < count; index++) nanos += (int64_t)buffers[index].iov_len * 1000 / mb_per_s;
    atomic_fetch_add(busy_nanos, nanos);

    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    int64_t now = time.tv_sec * NANOS_PER_SECOND + time.tv_nsec, idle_at = idle_at_nanos, end;
    do end = (idle_at > now ? idle_at : now) + nanos;
    while (!atomic_compare_exchange_weak(&idle_at_nanos, &idle_at, end));

    time = (struct timespec){.tv_sec = end / NANOS_PER_SECOND, .tv_nsec = end % NANOS_PER_SECOND};
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &time, nullptr) == EINTR) {}
}

ssize_t preadv2(int file, const struct iovec *buffers, int count, off_t offset, int flags) {
    await_transfer(buffers, count);
    return real_read(file, buffers, count, offset, flags);
}

ssize_t pwritev2(int file, const struct iovec *buffers, int count, off_t offset, int flags) {
    await_transfer(buffers, count);
    return real_write(file, buffers, count, offset, flags);
}
