package annulus;

import static annulus.internal.Loop.MS;
import static annulus.internal.Loop.SECOND;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import annulus.internal.MockCluster.Received;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;

/** The timing of watches. The conformance kit checks their messages. */
class WatchTest extends HedgeFixture {
    @Test
    void idleWatchesAreOutsideTheWindowAndNotHedged() {
        cluster.settings.window = 1;
        Namespace exact = open("linearizable");
        for (int i = 0; i < 40; i++) {
            watchAbsentKey(exact).nextAsync();
            next(0, 1);
        }
        cluster.run(12 * SECOND);
        CompletableFuture<?> put = exact.putAsync(KEY, VALUE);
        next(0, 1).serve();
        result(put);
    }

    @Test
    void watchLeavesAPausedNodeAndOutlastsTheBudget() {
        CompletableFuture<Entry> state = watchAbsentKey(open("linearizable")).nextAsync();
        next(0, 1);
        cluster.isPaused[0] = true;
        fail(next(1, 1000), Status.UNAVAILABLE);
        for (int i = 0; i < 20; i++) {
            cluster.run(1010 * MS);
            fail(cluster.received.remove(), Status.UNAVAILABLE);
        }
        cluster.run(1010 * MS);
        cluster.received.remove().serve();
        assertTrue(result(state).value().isPresent());
    }

    @Test
    void cancelledWaitLosesNoStateAndCloseEndsTheWatch() {
        KeyWatch watch = watchAbsentKey(open("linearizable"));
        watch.nextAsync().cancel(false);
        Received request = next(0, 1);
        watch.nextAsync().cancel(false);
        request.serve();
        cluster.run(MS);
        assertTrue(result(watch.nextAsync()).value().isPresent());
        CompletableFuture<Entry> last = watch.nextAsync();
        fail(next(0, 1), Status.BUSY);
        watch.close();
        assertFails(NotStartedException.class, last);
        assertFalse(watch.iterator().hasNext());
        cluster.run(SECOND);
        assertEquals(0, cluster.received.size());
    }

    private KeyWatch watchAbsentKey(Namespace namespace) {
        KeyWatch watch = namespace.watch(KEY);
        CompletableFuture<Entry> first = watch.nextAsync();
        next(0, 1).answerAbsent();
        assertTrue(result(first).values().isEmpty());
        return watch;
    }
}
