package annulus.internal;

import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.Consumer;

/**
 * Holds a call back until the earlier calls on its key have ended, unless both are reads (rules 33 and 38). A blocking
 * call may overtake the slow calls of other threads, but never a call of its own thread.
 */
final class KeyOrder {
    /** Updates that write nothing cannot conflict. After this many in a row, each lets some others begin early. */
    private static final int SKIPS_MIN = 4;
    private static final int EARLY_PER_SKIP = 2;
    /** Keeps the order of a caller that has changed threads, as long as its calls are answered promptly. */
    private static final long PATIENCE_MAX = 50 * Loop.MS;

    private final Map<Object, Line> lines = new HashMap<>();

    /** The calls on one key. A line exists only while a call holds the key. */
    static final class Line {
        private int holders;
        private int skips;
        private boolean isExclusive;
        /** The thread that has started all holders, or null if there are several. */
        private Thread holdingThread;
        private long heldSince;
        private Set<Call<?>> waiting;

        private boolean admits(Call<?> call) {
            return holders == 0 || !isExclusive && call.opcode == Wire.GET;
        }

        private void resumeWaiting(Consumer<Call<?>> resume) {
            while (waiting != null && !waiting.isEmpty()) {
                Call<?> next = waiting.iterator().next();
                if (!admits(next)) {
                    return;
                }
                waiting.remove(next);
                next.awaitedLine = null;
                admit(next);
                resume.accept(next);
            }
        }

        private void admit(Call<?> call) {
            if (call.order == Call.Order.HOLD) {
                holdingThread = holders == 0 || holdingThread == call.caller ? call.caller : null;
                heldSince = call.engine.loop.now;
                holders++;
                isExclusive = call.opcode != Wire.GET;
                call.heldLine = this;
            }
        }
    }

    /** Returns whether the call may begin. Otherwise a later {@link #leave} resumes it. */
    boolean enter(Call<?> call) {
        Line line = call.order == Call.Order.HOLD ? lines.computeIfAbsent(call.key, key -> new Line())
                : lines.get(call.key);
        if (line == null) {
            return true;
        }
        if (line.admits(call) && (line.waiting == null || line.waiting.isEmpty())) {
            line.admit(call);
            return true;
        }
        if (line.waiting == null) {
            line.waiting = new LinkedHashSet<>();
        }
        line.waiting.add(call);
        call.awaitedLine = line;
        return false;
    }

    /** Removes a call that still waits. The reads behind a write that has ended need not wait for earlier reads. */
    static void withdraw(Call<?> call, Consumer<Call<?>> resume) {
        Line line = call.awaitedLine;
        if (line != null) {
            call.awaitedLine = null;
            line.waiting.remove(call);
            line.resumeWaiting(resume);
        }
    }

    /** Returns how long a blocking call waits for the calls of other threads. */
    static long patience(Call<?> call) {
        return Math.max(Loop.MS, Math.min(PATIENCE_MAX, call.timeout / 10));
    }

    /** Returns when a blocking call that has just begun to wait may first overtake. */
    static long overtakesAt(Call<?> call) {
        return call.awaitedLine.heldSince + patience(call);
    }

    /** Returns whether a waiting call has no earlier call of its own thread to wait for. */
    static boolean mayOvertake(Call<?> call) {
        Line line = call.awaitedLine;
        boolean onlyReads = call.opcode == Wire.GET && call.order == Call.Order.WAIT;
        if ((line.isExclusive || !onlyReads) && (line.holdingThread == null || line.holdingThread == call.caller)) {
            return false;
        }
        return line.waiting.stream().takeWhile(earlier -> earlier != call)
                .noneMatch(earlier -> earlier.caller == call.caller && (earlier.opcode != Wire.GET || !onlyReads));
    }

    /** Resumes a waiting call. It and the other entries of its batch keep their order in a line of their own. */
    static void overtake(Call<?> call, Consumer<Call<?>> resume) {
        Line shared = call.awaitedLine;
        Line own = new Line();
        own.waiting = new LinkedHashSet<>(call.batch == null ? List.<Call<?>>of(call)
                : shared.waiting.stream().filter(entry -> entry.batch == call.batch).toList());
        for (Call<?> entry : own.waiting) {
            shared.waiting.remove(entry);
            entry.awaitedLine = own;
        }
        own.resumeWaiting(resume);
        shared.resumeWaiting(resume);
    }

    void noteWrite(Gate gate) {
        Line line = lines.get(gate.key);
        if (line != null) {
            line.skips = 0;
        }
    }

    /** Only gates may wait in the line. */
    void noteSkip(Gate gate, Consumer<Call<?>> resume) {
        Line line = lines.get(gate.key);
        if (line == null || ++line.skips < SKIPS_MIN || line.waiting == null) {
            return;
        }
        for (int i = 0; i < EARLY_PER_SKIP && !line.waiting.isEmpty(); i++) {
            Gate next = (Gate) line.waiting.iterator().next();
            line.waiting.remove(next);
            next.awaitedLine = null;
            next.isEarly = true;
            resume.accept(next);
        }
    }

    void leave(Call<?> call, Consumer<Call<?>> resume) {
        Line line = call.heldLine;
        call.heldLine = null;
        line.holders--;
        line.resumeWaiting(resume);
        if (line.holders == 0) {
            lines.remove(call.key, line);
        }
    }
}
