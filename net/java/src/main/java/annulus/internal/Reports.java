package annulus.internal;

import annulus.MayBeAppliedException;
import annulus.NotStartedException;
import annulus.RefusedException;
import java.lang.System.Logger.Level;
import java.util.EnumMap;
import java.util.HashSet;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicLongArray;

/** The client's counters and log. Only the loop writes them, and neither contains a key or a value. */
public final class Reports {
    private static final int QUEUED_MESSAGES_MAX = 4096;
    private static final Map<Integer, String> OPERATIONS = Map.of(Wire.GET, "get", Wire.PUT, "put",
            Wire.DELETE, "delete", Wire.SCAN, "scan", Wire.CHANGES, "changes", Wire.ADMIN, "admin");

    private final AtomicLongArray counters = new AtomicLongArray(Counter.values().length);
    private final System.Logger logger = System.getLogger("annulus");
    private final Semaphore logRoom = new Semaphore(QUEUED_MESSAGES_MAX);
    private final Workers logWriter;
    /** Both engines of a client notice that a node is down, but only the first logs it. */
    private final Set<Integer> loggedAsDown = new HashSet<>();

    public enum Counter {
        ANSWERED, REFUSED, NOT_STARTED, MAY_BE_APPLIED, ANSWERED_MICROS, RESENDS, RATE_LIMITED, CONNECTIONS_OPENED,
        CONNECT_FAILURES, CONNECTIONS, NODES_DOWN
    }

    Reports(Threads threads) {
        logWriter = new Workers(threads, 1);
    }

    public Map<Counter, Long> read() {
        Map<Counter, Long> values = new EnumMap<>(Counter.class);
        for (Counter counter : Counter.values()) {
            values.put(counter, counters.get(counter.ordinal()));
        }
        return values;
    }

    void add(Counter counter, long count) {
        counters.setRelease(counter.ordinal(), counters.getPlain(counter.ordinal()) + count);
    }

    void setGauges(List<Engine> engines) {
        counters.set(Counter.CONNECTIONS.ordinal(), engines.stream().flatMap(it -> it.cluster.connections.stream())
                .filter(connection -> connection.state != Connection.State.OPENING).count());
        counters.set(Counter.NODES_DOWN.ordinal(), engines.stream().flatMap(it -> it.topology.nodes.stream())
                .filter(Node::isDown).map(node -> node.id).distinct().count());
    }

    void onEnd(Call<?> call, long now) {
        // A reader that stops waiting for changes has not failed.
        if (call.opcode < Wire.GET || call.opcode == Wire.CHANGES && call.future.isDone()) {
            return;
        }
        Counter outcome = call.error instanceof RefusedException ? Counter.REFUSED
                : call.error instanceof NotStartedException ? Counter.NOT_STARTED
                : call.error instanceof MayBeAppliedException ? Counter.MAY_BE_APPLIED : Counter.ANSWERED;
        long micros = Math.max(0, now - (call.deadline - call.timeout)) / 1000;
        add(outcome, 1);
        add(Counter.RESENDS, Math.max(0, call.sentCount - 1));
        add(Counter.ANSWERED_MICROS, outcome == Counter.ANSWERED && call.opcode != Wire.CHANGES ? micros : 0);
        if (logger.isLoggable(Level.DEBUG)) {
            log(Level.DEBUG, "request ended operation=" + OPERATIONS.get(call.opcode) + " attempts=" + call.sentCount
                    + " outcome=" + outcome.name().toLowerCase(Locale.ROOT) + " elapsed_us=" + micros);
        }
    }

    void onConnected(Node node) {
        add(Counter.CONNECTIONS_OPENED, 1);
        if (loggedAsDown.remove(node.id)) {
            log(Level.INFO, "node " + node.id + " is up");
        }
    }

    void onDown(Node node, String reason) {
        if (loggedAsDown.add(node.id)) {
            log(Level.WARNING, "node " + node.id + " is down: " + reason);
        }
    }

    /** A logger can block, so it has its own thread. If it falls far behind, messages are dropped. */
    private void log(Level level, String message) {
        if (logRoom.tryAcquire()) {
            logWriter.execute(() -> {
                logRoom.release();
                logger.log(level, message);
            });
        }
    }
}
