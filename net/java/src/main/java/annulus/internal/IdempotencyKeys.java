package annulus.internal;

import java.security.SecureRandom;
import java.util.ArrayDeque;
import java.util.BitSet;

/**
 * Issues idempotency keys (rule 31). With hedging, a call takes the lowest client value that is free on its key,
 * because a key remembers only 16 values. Without hedging, concurrent calls never share a value.
 */
public final class IdempotencyKeys {
    private static final int IDLE_MAX = 4096;
    /** How far a fence may advance the numbers of other keys. */
    private static final long LEAD_US_MAX = 100_000;

    /** A stack, so that a sequential caller keeps one client value. */
    private final ArrayDeque<Id> idle = new ArrayDeque<>();
    private final SecureRandom random = new SecureRandom();
    private final long base = random.nextLong();
    private final BitSet taken = new BitSet();
    /** The calls with a writer index, hashed by key and chained through the calls to avoid allocation. */
    private Call<?>[] writers = new Call<?>[64];
    private int writerCount;
    private long lastNumber;
    private volatile long wallOffsetUs;

    public record Id(long client, long number) { }

    void setClock(long wallUs, long now) {
        wallOffsetUs = wallUs - now / 1000;
    }

    /** Estimates the servers' clock. Any thread may call this. */
    long wallUs(long now) {
        return wallOffsetUs + now / 1000;
    }

    void acquire(Attempt attempt, long now) {
        Call<?> call = attempt.call;
        long wallUs = wallUs(now);
        if (attempt.connection.hasHedging) {
            addWriter(call);
            lastNumber = Math.max(wallUs, lastNumber + 1);
            call.idempotencyKey = new Id(base + call.writerIndex, lastNumber);
        } else {
            Id last = idle.poll();
            call.idempotencyKey = last == null ? new Id(random.nextLong(), wallUs)
                    : new Id(last.client, Math.max(wallUs, last.number + 1));
        }
    }

    /** Gives the call a number above its key's fence. A number far ahead gets a client value that is not reused. */
    void passFence(Call<?> call, long fence, long now) {
        long wallUs = wallUs(now);
        if (call.writerIndex < 0) {
            addWriter(call);
        }
        if (fence - wallUs > LEAD_US_MAX) {
            call.idempotencyKey = new Id(random.nextLong(), fence + 1);
        } else {
            lastNumber = Math.max(wallUs, Math.max(fence, lastNumber) + 1);
            call.idempotencyKey = new Id(base + call.writerIndex, lastNumber);
        }
    }

    void release(Call<?> call) {
        if (call.writerIndex >= 0) {
            removeWriter(call);
        } else if (call.idempotencyKey != null && idle.size() < IDLE_MAX) {
            idle.push(call.idempotencyKey);
        }
        call.idempotencyKey = null;
    }

    private void addWriter(Call<?> call) {
        if (++writerCount > writers.length) {
            Call<?>[] old = writers;
            writers = new Call<?>[2 * old.length];
            for (Call<?> first : old) {
                for (Call<?> writer = first, next; writer != null; writer = next) {
                    next = writer.nextWriter;
                    link(writer);
                }
            }
        }
        taken.clear();
        for (Call<?> other = writers[bucket(call)]; other != null; other = other.nextWriter) {
            if (other.namespace == call.namespace && other.key.equals(call.key)) {
                taken.set(other.writerIndex);
            }
        }
        call.writerIndex = taken.nextClearBit(0);
        link(call);
    }

    private void removeWriter(Call<?> call) {
        Call<?> before = writers[bucket(call)];
        if (before == call) {
            writers[bucket(call)] = call.nextWriter;
        } else {
            while (before.nextWriter != call) {
                before = before.nextWriter;
            }
            before.nextWriter = call.nextWriter;
        }
        call.nextWriter = null;
        call.writerIndex = -1;
        writerCount--;
    }

    private void link(Call<?> call) {
        call.nextWriter = writers[bucket(call)];
        writers[bucket(call)] = call;
    }

    private int bucket(Call<?> call) {
        return call.key.hashCode() & writers.length - 1;
    }
}
