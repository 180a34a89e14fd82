package annulus.internal;

import java.util.Arrays;

/** The hedge delay of each class of requests, in a hash table that allocates nothing per call. */
final class HedgeDelays {
    private static final long FIRST_MIN = 20 * Loop.MS;
    private static final int SLOT_BITS = 11;
    /** All estimates are forgotten beyond this number of classes. Most of those belong to dropped namespaces. */
    private static final int CLASSES_MAX = 1 << SLOT_BITS - 1;

    private final long[] classes = new long[1 << SLOT_BITS];
    private final HedgeDelay[] delays = new HedgeDelay[1 << SLOT_BITS];
    private int count;
    /** What the latest connection has reported, and the shortest time in which one was opened. */
    private long serverDelay;
    private long handshakeMin = -1;

    void onOpened(Hello hello, long handshake) {
        serverDelay = hello.hedgeDelayUs * 1000;
        handshakeMin = handshakeMin < 0 ? handshake : Math.min(handshakeMin, handshake);
    }

    /** Takes over the first delay of another engine, but not its estimates. */
    void copyFirstDelay(HedgeDelays other) {
        serverDelay = other.serverDelay;
        handshakeMin = other.handshakeMin;
    }

    HedgeDelay of(Call<?> call) {
        boolean isWrite = call.batch == null ? call.isWrite() : call.batch.hasWrites;
        long size = call.batch == null ? call.size() : call.batch.size;
        // The request is smaller than 4 KiB times four to this power.
        int sizePower = (Long.SIZE - Long.numberOfLeadingZeros(size >> 12) + 1) / 2;
        long key = (long) call.binding.id() << 32 | (isWrite ? Wire.PUT : call.opcode) << 24
                | (call.levelCode() & 0xff) << 16 | (call.batch == null ? 0 : 1 << 8) | sizePower;
        int slot = find(key);
        if (delays[slot] == null) {
            if (++count > CLASSES_MAX) {
                Arrays.fill(delays, null);
                count = 1;
                slot = find(key);
            }
            long transfer = sizePower == 0 ? 0 : HedgeDelay.TRANSFER_PER_BYTE * 4096 << 2 * sizePower;
            // Large requests are rare, so they begin with what small ones have shown.
            HedgeDelay smallest = delays[find(key - sizePower)];
            long usual = smallest == null ? Math.max(FIRST_MIN, serverDelay + 2 * handshakeMin) : smallest.get();
            classes[slot] = key;
            delays[slot] = new HedgeDelay(usual + transfer);
        }
        return delays[slot];
    }

    /** Returns the slot of the class, or the free one where it belongs. */
    private int find(long key) {
        int slot = (int) (key * 0x9E3779B97F4A7C15L >>> Long.SIZE - SLOT_BITS);
        while (delays[slot] != null && classes[slot] != key) {
            slot = (slot + 1) % delays.length;
        }
        return slot;
    }
}
