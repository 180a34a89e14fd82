package annulus.internal;

import java.security.SecureRandom;
import java.util.ArrayDeque;

/** Issues idempotency keys (rule 31). */
public final class IdempotencyKeys {
    private static final int IDLE_MAX = 4096;

    /** A stack, so that a sequential caller keeps one client value. */
    private final ArrayDeque<Id> idle = new ArrayDeque<>();
    private final SecureRandom random = new SecureRandom();
    private long wallOffsetUs;

    public record Id(long client, long number) { }

    void setClock(long wallUs, long now) {
        wallOffsetUs = wallUs - now / 1000;
    }

    Id acquire(long now) {
        long wallUs = wallOffsetUs + now / 1000;
        Id last = idle.poll();
        return last == null ? new Id(random.nextLong(), wallUs)
                : new Id(last.client, Math.max(wallUs, last.number + 1));
    }

    void release(Id id) {
        if (idle.size() < IDLE_MAX) {
            idle.push(id);
        }
    }
}
