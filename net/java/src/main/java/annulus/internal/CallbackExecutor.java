package annulus.internal;

import java.util.ArrayDeque;
import java.util.Queue;
import java.util.concurrent.Executor;

/** Runs one callback of the application on the calling thread, unless the thread's {@link CallbackPool} is full. */
public final class CallbackExecutor implements Executor {
    /** A task also runs the stages that depend on its own, so a long chain of stages would overflow the stack. */
    private static final int DEPTH_MAX = 32;
    private static final ThreadLocal<Nesting> NESTING = ThreadLocal.withInitial(Nesting::new);

    private final Class<?> kind;

    private static final class Nesting {
        private final Queue<Runnable> tooDeep = new ArrayDeque<>();
        private int depth;
    }

    public CallbackExecutor(Object callback) {
        kind = callback.getClass();
    }

    @Override
    public void execute(Runnable task) {
        Scope scope = Scope.current();
        if (scope != null && scope.fullPool != null) {
            scope.fullPool.defer(kind, task, scope);
            return;
        }
        Nesting nesting = NESTING.get();
        if (nesting.depth == DEPTH_MAX) {
            nesting.tooDeep.add(task);
            return;
        }
        nesting.depth++;
        try {
            for (Runnable next = task; next != null; next = nesting.tooDeep.poll()) {
                next.run();
            }
        } finally {
            nesting.depth--;
        }
    }
}
