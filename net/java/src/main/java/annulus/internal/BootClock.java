package annulus.internal;

import static annulus.internal.Loop.MS;

import java.io.FileInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;
import java.util.function.LongSupplier;

/**
 * A monotonic clock that also runs while the host is suspended (rule 55). Any thread may call the methods.
 *
 * <p>A suspension advances the wall clock against the monotonic clock, but so does a step of the wall clock. After such
 * a jump, the uptime of Linux shows how much of it was a suspension. On other systems, every jump forward counts.
 */
public final class BootClock {
    static final long UNKNOWN = Long.MIN_VALUE;

    /** Above the resolution of all three clocks, and far below the margin of a lease. */
    private static final long JUMP_MIN = 30 * MS;
    private static final long READ_TIME_MAX = 5 * MS;
    private static final int READS_MAX = 10;

    /** In nanoseconds. Tests replace the clocks here. */
    LongSupplier wall = () -> System.currentTimeMillis() * MS;
    LongSupplier uptime = BootClock::readUptime;

    /** How far each clock was ahead of {@link Loop#time} after the last jump. */
    private long wallLead = UNKNOWN;
    private long uptimeLead = UNKNOWN;
    private long suspension;

    /** Returns {@link Loop#time} plus the duration of all suspensions. */
    public long now() {
        return suspension() + Loop.time();
    }

    /** Returns how long the host was suspended since the first call. */
    synchronized long suspension() {
        long newWallLead = leadOf(wall);
        if (wallLead == UNKNOWN || Math.abs(newWallLead - wallLead) >= JUMP_MIN) {
            long newUptimeLead = leadOf(uptime);
            long jump = uptimeLead != UNKNOWN && newUptimeLead != UNKNOWN ? newUptimeLead - uptimeLead
                    : wallLead != UNKNOWN ? newWallLead - wallLead : 0;
            suspension += Math.max(0, jump);
            wallLead = newWallLead;
            uptimeLead = newUptimeLead;
        }
        return suspension;
    }

    /** Reads again if the thread was paused between the two clocks, because that would look like a jump. */
    private static long leadOf(LongSupplier clock) {
        for (int reads = 1;; reads++) {
            long before = Loop.time();
            long time = clock.getAsLong();
            if (time == UNKNOWN) {
                return UNKNOWN;
            }
            if (Loop.time() - before <= READ_TIME_MAX || reads == READS_MAX) {
                return time - before;
            }
        }
    }

    static long readUptime() {
        // Unlike a channel, this stream also works on an interrupted thread.
        try (InputStream in = new FileInputStream("/proc/uptime")) {
            String seconds = new String(in.readNBytes(64), StandardCharsets.US_ASCII).split(" ")[0];
            return (long) (Double.parseDouble(seconds) * Loop.SECOND);
        } catch (IOException | NumberFormatException | SecurityException e) {
            return UNKNOWN;
        }
    }
}
