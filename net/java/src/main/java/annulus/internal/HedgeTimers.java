package annulus.internal;

import java.util.ArrayList;
import java.util.List;

/**
 * At most one timer per call, in a binary heap that allocates nothing per timer. Equal times keep their order, so the
 * entries of a batch are hedged in one request.
 */
final class HedgeTimers {
    private final List<Call<?>> heap = new ArrayList<>();
    private long sequence;

    long nextAt() {
        return heap.isEmpty() ? Long.MAX_VALUE : heap.get(0).timerAt;
    }

    Call<?> removeNext() {
        Call<?> call = heap.get(0);
        cancel(call);
        return call;
    }

    void set(Call<?> call, long at) {
        call.timerAt = at;
        call.timerSequence = sequence++;
        if (call.timerIndex < 0) {
            call.timerIndex = heap.size();
            heap.add(call);
        }
        sift(call, call.timerIndex);
    }

    void cancel(Call<?> call) {
        if (call.timerIndex >= 0) {
            Call<?> last = heap.remove(heap.size() - 1);
            if (last != call) {
                sift(last, call.timerIndex);
            }
            call.timerIndex = -1;
        }
    }

    private void sift(Call<?> call, int start) {
        int index = start;
        while (index > 0 && isBefore(call, heap.get((index - 1) / 2))) {
            put(index, heap.get((index - 1) / 2));
            index = (index - 1) / 2;
        }
        for (int child = 2 * index + 1; child < heap.size(); child = 2 * index + 1) {
            if (child + 1 < heap.size() && isBefore(heap.get(child + 1), heap.get(child))) {
                child++;
            }
            if (!isBefore(heap.get(child), call)) {
                break;
            }
            put(index, heap.get(child));
            index = child;
        }
        put(index, call);
    }

    private void put(int index, Call<?> call) {
        heap.set(index, call);
        call.timerIndex = index;
    }

    private static boolean isBefore(Call<?> one, Call<?> other) {
        return one.timerAt != other.timerAt ? one.timerAt < other.timerAt : one.timerSequence < other.timerSequence;
    }
}
