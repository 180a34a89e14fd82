package annulus;

import static annulus.internal.Loop.MS;
import static annulus.internal.Loop.SECOND;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import annulus.internal.Loop;
import annulus.internal.MockCluster;
import annulus.internal.MockCluster.Received;
import annulus.internal.Wire;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.locks.LockSupport;
import java.util.function.BooleanSupplier;

/** Mock nodes with COORDINATION and without hedging. Waits and leases use the real time, which the nodes follow. */
abstract class CoordinationFixture {
    static final Key KEY = Key.of("k");

    final MockCluster cluster = new MockCluster();

    CoordinationFixture() {
        cluster.settings.hasCoordination = true;
        cluster.settings.hasHedging = false;
    }

    Namespace open(String name) {
        return new Namespace(cluster.engine, name, cluster.namespace(name), HedgeFixture.TIMEOUT, HedgeFixture.TIMEOUT,
                Level.DEFAULT, Level.DEFAULT);
    }

    void runUntil(BooleanSupplier condition) {
        long deadline = Loop.time() + 10 * SECOND;
        while (!condition.getAsBoolean()) {
            assertTrue(Loop.time() < deadline, "the condition stays false");
            cluster.advance(Math.max(0, Math.min(10 * MS, Loop.time() - cluster.now())));
            LockSupport.parkNanos(MS / 5);
        }
    }

    <T> T result(CompletableFuture<T> call) {
        runUntil(call::isDone);
        return call.join();
    }

    Throwable error(CompletableFuture<?> call) {
        return result(call.handle((value, error) -> error));
    }

    Received next(int opcode) {
        runUntil(() -> !cluster.received.isEmpty());
        assertEquals(opcode, cluster.received.peek().opcode);
        return cluster.received.remove();
    }

    Received next(WaitCall.Kind kind) {
        Received request = next(Wire.CHANGES);
        assertEquals(8 | kind.ordinal() << 16, request.bytes.getInt(12));
        return request;
    }

    void assertNoRequest() {
        for (int i = 0; i < 10; i++) {
            cluster.advance(0);
        }
        assertEquals(0, cluster.received.size());
    }

    static long waiterOf(Received watch) {
        return watch.bytes.getLong(36);
    }

    static void answerValue(Received read, long timestamp, byte[] value) {
        read.reply(Wire.OK, Wire.buffer(48 + value.length).putLong(0).putLong(1).putLong(timestamp).putLong(0).putInt(0)
                .putInt(value.length).putLong(0).put(value).array());
    }

    static void fail(Received request, Status status) {
        request.fail(status.code(), 0, 0);
    }
}
