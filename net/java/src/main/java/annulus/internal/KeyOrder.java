package annulus.internal;

import java.util.ArrayDeque;
import java.util.HashMap;
import java.util.Map;
import java.util.function.Consumer;

/** Holds a call back until the earlier calls on its key have ended, unless both are reads (rules 33 and 38). */
final class KeyOrder {
    private final Map<Object, Line> lines = new HashMap<>();

    /** The calls on one key. A line exists only while a call holds the key. */
    static final class Line {
        private int holders;
        private boolean isExclusive;
        private ArrayDeque<Call<?>> waiting;

        private boolean admits(Call<?> call) {
            return holders == 0 || !isExclusive && call.opcode == Wire.GET;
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
            line.waiting = new ArrayDeque<>();
        }
        line.waiting.add(call);
        return false;
    }

    void leave(Call<?> call, Consumer<Call<?>> resume) {
        Line line = call.heldLine;
        call.heldLine = null;
        line.holders--;
        while (line.waiting != null && !line.waiting.isEmpty()
                && (line.waiting.peek().hasEnded || line.admits(line.waiting.peek()))) {
            Call<?> next = line.waiting.poll();
            if (!next.hasEnded) {
                line.admit(next);
                resume.accept(next);
            }
        }
        if (line.holders == 0) {
            lines.remove(call.key);
        }
    }
}
