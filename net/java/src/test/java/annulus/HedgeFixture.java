package annulus;

import static annulus.internal.Loop.MS;
import static annulus.internal.Loop.SECOND;
import static annulus.internal.MockCluster.STEP;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import annulus.internal.MockCluster;
import annulus.internal.MockCluster.Received;
import java.util.List;
import java.util.concurrent.CompletableFuture;

/** The steps that the tests of hedging share. All times are simulated. */
abstract class HedgeFixture {
    static final Key KEY = Key.of("k");
    static final byte[] VALUE = {1};
    static final WriteOptions IF_ABSENT = new WriteOptions().ifAbsent();
    /** Deadlines count from the real time, so they are far away. */
    static final long TIMEOUT = 3600 * SECOND;
    /** A millisecond in the unit of timestamps. */
    static final long TICKS_PER_MS = 1000 << 12;

    final MockCluster cluster = new MockCluster();

    /** Returns a namespace whose reads and writes have the least hedge delay. */
    Namespace open(String name) {
        Namespace namespace = new Namespace(cluster.engine, name, cluster.namespace(name), TIMEOUT, TIMEOUT,
                Level.DEFAULT, Level.DEFAULT);
        for (int i = 0; i < 10; i++) {
            namespace.getAsync(KEY);
            namespace.putAsync(KEY, VALUE);
            serveFor(10);
        }
        return namespace;
    }

    /** The same for a client that has earned its whole budget of hedges. */
    Namespace openWithFullBudget(String name) {
        Namespace namespace = open(name);
        for (int i = 0; i < 500; i++) {
            namespace.getAsync(KEY);
            serveFor(2);
        }
        return namespace;
    }

    void serveFor(int steps) {
        for (int i = 0; i < steps; i++) {
            cluster.run(STEP);
            drain().forEach(Received::serve);
        }
    }

    List<Received> drain() {
        List<Received> requests = List.copyOf(cluster.received);
        cluster.received.clear();
        return requests;
    }

    /** Requires that the next request arrives at this node, in time. */
    Received next(int node, int withinMs) {
        for (long end = cluster.now() + withinMs * MS; cluster.received.isEmpty() && cluster.now() < end;) {
            cluster.run(STEP);
        }
        assertNotNull(cluster.received.peek(), "no request");
        assertEquals(node, cluster.received.peek().node);
        return cluster.received.remove();
    }

    void assertWaits(CompletableFuture<?> call, int durationMs) {
        cluster.run(durationMs * MS);
        assertFalse(call.isDone(), call::toString);
        assertEquals(0, cluster.received.size());
    }

    <T> T result(CompletableFuture<T> call) {
        cluster.run(STEP);
        assertTrue(call.isDone());
        return call.join();
    }

    void assertFails(Class<? extends AnnulusException> expected, CompletableFuture<?> call) {
        assertInstanceOf(expected, result(call.handle((value, error) -> error)));
    }

    static void fail(Received request, Status status) {
        request.fail(status.code(), 0, 0);
    }
}
