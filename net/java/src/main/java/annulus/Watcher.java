package annulus;

import static annulus.internal.Loop.MS;
import static annulus.internal.Loop.SECOND;

import annulus.internal.Call;
import annulus.internal.Loop;
import annulus.internal.Waiter;
import java.util.function.Consumer;

/** Waits for the next state of a key, through failures of nodes, as part of a watch or a lock (rule 54). */
final class Watcher {
    static final Version ABSENT = new Version(0, 0, 0);

    private static final long WAIT = 30 * SECOND;
    /** Between requests, while nothing changes. */
    static final long INTERVAL_MIN = 100 * MS;

    private final Namespace namespace;
    private final Key key;
    private final String callName;
    /** From this time on, an unchanged state or a passing failure also ends a wait. */
    private final long until;
    private final Waiter waiter = new Waiter();
    private Sequence<?> sequence;
    private Consumer<Entry> receiver;
    private Entry known;
    private int failures;

    Watcher(Namespace namespace, Key key, String callName, long until) {
        this.namespace = namespace;
        this.key = key;
        this.callName = callName;
        this.until = until;
    }

    static Version versionOf(Entry entry) {
        return entry.value().map(Value::version).orElse(ABSENT);
    }

    /** Returns whether a node cannot hold a WATCH, but may serve a GET. */
    static boolean cannotWait(Throwable error) {
        return error instanceof AnnulusException failure
                && (failure.status() == Status.UNSUPPORTED || failure.status() == Status.BUSY);
    }

    /** Delivers the first state, or else one that differs from the last. An error fails the sequence. */
    void next(Sequence<?> within, Consumer<Entry> onState) {
        sequence = within;
        receiver = onState;
        request();
    }

    private void request() {
        if (known == null) {
            read();
        } else {
            WatchCall call = new WatchCall(namespace, known, waiter, Math.max(0, Math.min(WAIT, until - Loop.time())));
            Sequence<?> within = sequence;
            Futures.onEnd(call.future, (entry, error) -> {
                if (call.future.isCancelled()) {
                    within.engine.submit(QueueCall.cancel(namespace, key, waiter));
                }
            });
            send(call);
        }
    }

    private void read() {
        send(namespace.newCall(Operation.read(key), KeyCall.TO_ENTRY, Call.Order.WAIT));
    }

    private void send(Call<Entry> call) {
        long began = Loop.time();
        boolean waits = call instanceof WatchCall;
        call.requireLinearizable(callName);
        call.joinWatch(failures);
        sequence.run(call, (entry, error) -> {
            long left = until - Loop.time();
            failures = error == null || error instanceof RefusedException ? 0 : call.watchFailures();
            if (error == null && (known == null || !versionOf(known).equals(versionOf(entry)) || left <= 0)) {
                known = entry;
                receiver.accept(entry);
            } else if (error == null) {
                sequence.pause(waits ? Math.min(began + INTERVAL_MIN - Loop.time(), left) : 0, this::request);
            } else if (waits && cannotWait(error)) {
                sequence.pause(Math.min(Sequence.random(250 * MS, 750 * MS), left), this::read);
            } else if (error instanceof NotStartedException && left > 0) {
                sequence.pause(Math.min(call.watchPause(), left), this::request);
            } else {
                sequence.fail(error);
            }
        });
    }
}
