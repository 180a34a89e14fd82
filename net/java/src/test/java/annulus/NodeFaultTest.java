package annulus;

import static annulus.internal.Loop.MS;
import static annulus.internal.Loop.SECOND;
import static annulus.internal.MockCluster.STEP;
import static org.junit.jupiter.api.Assertions.assertTrue;

import annulus.internal.MockCluster.Received;
import annulus.internal.Wire;
import java.util.ArrayList;
import java.util.List;
import java.util.Random;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import java.util.function.IntConsumer;
import org.junit.jupiter.api.Test;

/** At 1,000 calls/s, no call fails or waits long while the first or the second replica has a fault. */
class NodeFaultTest extends HedgeFixture {
    private static final int SEED = 1;

    private final Random random = new Random(SEED);
    private final List<Delayed> delayed = new ArrayList<>();
    private int faulty;
    private boolean isActive;

    private record Delayed(long at, Runnable reply) { }

    @Test
    void crashAndReturn() {
        load(ms -> cluster.isDead[faulty] = isActive, this::serve);
    }

    @Test
    void restart() {
        load(ms -> cluster.isDead[faulty] = isActive && ms > 600,
                request -> request.fail(Status.SHUTTING_DOWN.code(), 100, 0));
    }

    @Test
    void longPause() {
        load(ms -> cluster.isPaused[faulty] = isActive, this::serve);
    }

    @Test
    void throttling() {
        load(ms -> cluster.isPaused[faulty] = isActive && ms % 100 < 50, this::serve);
    }

    @Test
    void retransmissions() {
        load(ms -> cluster.isPaused[faulty] = isActive && ms % 230 < 200, this::serve);
    }

    @Test
    void lossOfPeers() {
        load(ms -> { }, request -> request.fail(Status.UNAVAILABLE.code(), 100, 0));
    }

    @Test
    void stalledDisk() {
        load(ms -> { }, request -> {
            if (request.fields().verb() == Wire.GET) {
                serve(request);
            } else {
                delayed.add(new Delayed(cluster.now() + SECOND, () -> fail(request, Status.MAY_BE_APPLIED)));
            }
        });
    }

    /** One request in a hundred is slow even on a healthy node, so hedges also go to the faulty one. */
    private void serve(Received request) {
        delayed.add(new Delayed(cluster.now() + random.nextLong(random.nextInt(100) == 0 ? 6 * MS : MS),
                request::serve));
    }

    private void load(IntConsumer eachMs, Consumer<Received> atFaultyNode) {
        cluster.engine.repeatWrites(true);
        List<Namespace> namespaces = List.of(open("lww"), open("linearizable"));
        List<CompletableFuture<Long>> calls = new ArrayList<>();
        for (int ms = 0; ms < 14_000; ms++) {
            faulty = ms / 7000;
            isActive = ms % 7000 >= 500 && ms % 7000 < 4500;
            eachMs.accept(ms % 7000);
            Namespace namespace = namespaces.get(ms / 2 % 2);
            Key key = Key.of("k" + ms);
            long start = cluster.now();
            CompletableFuture<?> call = ms % 2 == 0 ? namespace.getAsync(key) : namespace.putAsync(key, VALUE);
            calls.add(call.thenApply(result -> cluster.now() - start));
            while (cluster.now() < start + MS) {
                step(atFaultyNode);
            }
        }
        List<Long> times = calls.stream().limit(13_900).map(call -> call.getNow(TIMEOUT)).sorted().toList();
        long p99 = times.get(times.size() * 99 / 100);
        long max = times.get(times.size() - 1);
        assertTrue(p99 < 10 * MS && max < 30 * MS, "seed " + SEED + ": p99 " + p99 + " ns, maximum " + max + " ns");
    }

    private void step(Consumer<Received> atFaultyNode) {
        cluster.run(STEP);
        for (Received request : drain()) {
            if (isActive && request.node == faulty) {
                atFaultyNode.accept(request);
            } else {
                serve(request);
            }
        }
        delayed.stream().filter(entry -> entry.at <= cluster.now()).forEach(entry -> entry.reply.run());
        delayed.removeIf(entry -> entry.at <= cluster.now());
    }
}
