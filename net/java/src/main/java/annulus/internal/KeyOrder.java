package annulus.internal;

import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.Map;
import java.util.Set;
import java.util.function.Consumer;

/** Holds a call back until the earlier calls on its key have ended, unless both are reads (rules 33 and 38). */
final class KeyOrder {
    /** Updates that write nothing cannot conflict. After this many in a row, each lets some others begin early. */
    private static final int SKIPS_MIN = 4;
    private static final int EARLY_PER_SKIP = 2;

    private final Map<Object, Line> lines = new HashMap<>();

    /** The calls on one key. A line exists only while a call holds the key. */
    static final class Line {
        private int holders;
        private int skips;
        private boolean isExclusive;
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
            lines.remove(call.key);
        }
    }
}
