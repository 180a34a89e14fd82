package annulus;

import annulus.internal.Reports.Counter;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.Map;

/**
 * The counters of a client since it has connected. A request is an operation on one key, also within a batch, or a page
 * or a command.
 */
public final class ClientMetrics {
    private final Map<Counter, Long> values;

    ClientMetrics(Map<Counter, Long> values) {
        this.values = values;
    }

    /** Counts the requests that were answered, even if with a false condition. */
    public long answered() {
        return values.get(Counter.ANSWERED);
    }

    /** Counts the requests that have ended as refused. */
    public long refused() {
        return values.get(Counter.REFUSED);
    }

    /** Counts the requests that have ended as not started. */
    public long notStarted() {
        return values.get(Counter.NOT_STARTED);
    }

    /** Counts the requests that have ended as "may be applied". */
    public long mayBeApplied() {
        return values.get(Counter.MAY_BE_APPLIED);
    }

    /** Counts the attempts after the first of a request: retries, failovers and hedges. */
    public long resends() {
        return values.get(Counter.RESENDS);
    }

    /** Counts the attempts that a rate limit has refused. */
    public long rateLimited() {
        return values.get(Counter.RATE_LIMITED);
    }

    /** Counts the connections that were opened. */
    public long connectionsOpened() {
        return values.get(Counter.CONNECTIONS_OPENED);
    }

    /** Counts the failed attempts to connect to a known node. */
    public long connectFailures() {
        return values.get(Counter.CONNECT_FAILURES);
    }

    /** Counts the connections that are open now. */
    public long connections() {
        return values.get(Counter.CONNECTIONS);
    }

    /** Counts the nodes that are unresponsive now. */
    public long nodesDown() {
        return values.get(Counter.NODES_DOWN);
    }

    /** Returns the total time of the answered requests, except those of feeds and watches, which wait on purpose. */
    public Duration answeredTime() {
        return Duration.of(values.get(Counter.ANSWERED_MICROS), ChronoUnit.MICROS);
    }

    @Override
    public String toString() {
        return values.toString();
    }
}
