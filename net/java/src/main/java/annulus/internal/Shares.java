package annulus.internal;

import java.util.ArrayList;
import java.util.List;
import java.util.function.Predicate;

/** The division of a connection's window, and the attempts that wait for room (rule 59). */
final class Shares {
    /** Idle shares are reused for other keys. */
    private final List<Share> all = new ArrayList<>();
    private final Connection connection;
    /** The requests in the window, which excludes feeds, and the number of shares that have any. */
    private int count;
    private long bytes;
    private int active;

    /** Requests that tend to wait at the server for the same reasons. */
    static final class Share {
        private static final long FEEDS = -1;
        private static final long WATCHES = -2;

        final Backlog backlog = new Backlog();

        private long key;
        private int count;
        private long bytes;
    }

    Shares(Connection connection) {
        this.connection = connection;
    }

    /** Returns the share of a call, or with null that of PING. Without the feature, all have the same. */
    Share of(Call<?> call) {
        long key = call == null || !connection.hello.has(Hello.SHARES) ? 0 : keyOf(call);
        Share idle = null;
        for (Share share : all) {
            if (share.key == key) {
                return share;
            }
            idle = share.count == 0 && share.backlog.oldest == null ? share : idle;
        }
        if (idle == null) {
            idle = new Share();
            all.add(idle);
        }
        idle.key = key;
        return idle;
    }

    private static long keyOf(Call<?> call) {
        if (call.opcode == Wire.CHANGES) {
            return call.isWatch() ? Share.WATCHES : Share.FEEDS;
        }
        int opcode = call.batch == null ? call.opcode : Wire.BATCH | (call.batch.hasWrites ? 1 << 8 : 0);
        return (call.binding == null ? 0 : Integer.toUnsignedLong(call.binding.id()) << 16)
                | (call.needsAllReplicas() ? 1 << 9 : 0) | opcode;
    }

    /** Adds or removes one outstanding request. */
    void count(Request request, int change) {
        Share share = request.share;
        if (request.isWatch()) {
            return;
        }
        if (share.key != Share.FEEDS) {
            count += change;
            bytes += (long) change * request.size;
            active += Math.min(share.count + change, 1) - Math.min(share.count, 1);
        }
        share.count += change;
        share.bytes += (long) change * request.size;
    }

    /** Returns the size of the largest body that the share may send now, or a negative number. */
    long room(Share share) {
        long countMax = Math.max(1, connection.hello.inFlightMax);
        long bytesMax = connection.hello.inFlightBytesMax;
        if (share.key == Share.FEEDS || share.key == Share.WATCHES) {
            return 2L * share.count < countMax ? rest(share.count, bytesMax - share.bytes) : -1;
        }
        // A share that is alone gains nothing from the reserve.
        int equalPart = Math.max(1, connection.window / Math.max(1, active));
        boolean hasReserve = share.count < Math.min(equalPart, 2 * countMax - count) && bytes < 2 * bytesMax;
        return Math.max(count < connection.window ? rest(count, bytesMax - bytes) : -1,
                hasReserve ? rest(share.count, bytesMax / 8 - share.bytes) : -1);
    }

    private static long rest(int requests, long freeBytes) {
        return requests == 0 ? Long.MAX_VALUE : freeBytes - Wire.HEADER_SIZE;
    }

    /** Returns whether the call would wait behind others. */
    boolean isBacklogged(Call<?> call) {
        Share share = of(call);
        Attempt oldest = share.backlog.oldest;
        return oldest != null && room(share) < (oldest.call.body == null ? 0 : oldest.call.body.length);
    }

    /** Returns the smallest share with a waiting attempt that can be sent, or null. */
    Share choose(Predicate<Share> canSend) {
        Share best = null;
        for (Share share : all) {
            if (share.backlog.oldest != null && (best == null || share.count < best.count) && canSend.test(share)) {
                best = share;
            }
        }
        return best;
    }

    void add(Attempt attempt) {
        attempt.share = of(attempt.call);
        attempt.share.backlog.add(attempt);
    }

    void remove(Attempt attempt) {
        attempt.share.backlog.remove(attempt);
        attempt.share = null;
    }

    /** The request must still be counted. */
    void onReply(Request request, Object[] outcomes, long now) {
        if (!request.isWatch()) {
            request.share.backlog.onReply(request, outcomes, request.share.count, now);
        }
    }

    List<Attempt> waiting() {
        List<Attempt> attempts = new ArrayList<>();
        for (Share share : all) {
            for (Attempt attempt = share.backlog.oldest; attempt != null; attempt = attempt.newer) {
                attempts.add(attempt);
            }
        }
        return attempts;
    }
}
