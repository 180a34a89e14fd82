package annulus;

import static annulus.internal.Loop.MS;
import static annulus.internal.Loop.SECOND;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import annulus.internal.MockCluster.Received;
import java.util.ArrayDeque;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;

/** Calls with a timeout of 1 s wait for one node that answers 100 per second, in simulated time. */
class BacklogTest extends HedgeFixture {
    private final Namespace namespace;
    private final Queue<Reply> replies = new ArrayDeque<>();
    private int answered;
    private int failed;

    private record Reply(long due, Received request) { }

    BacklogTest() {
        cluster.settings.replicas = 1;
        cluster.settings.window = 2;
        namespace = open("lww");
    }

    @Test
    void closedLoopThatFitsItsTimeoutNeverFails() {
        repeat(98, this::callForever);
        run(5000);
        assertEquals(0, failed);
        assertTrue(answered > 490, "answered " + answered);
    }

    @Test
    void burstThatFitsItsTimeoutIsNotOvertaken() {
        repeat(95, this::call);
        offer(300, 10);
        assertEquals(395, answered);
    }

    @Test
    void overloadKeepsTheThroughput() {
        offer(2000, 5);
        assertEquals(2000, answered + failed);
        assertTrue(answered >= 1050, "answered " + answered);
    }

    @Test
    void closedLoopRecoversFromOverload() {
        repeat(90, this::callForever);
        offer(600, 5);
        run(2000);
        assertTrue(failed > 0);
        failed = 0;
        run(5000);
        assertEquals(0, failed);
    }

    private CompletableFuture<?> call() {
        return cluster.engine.submit(
                new KeyCall<>(namespace, Operation.read(KEY), KeyCall.TO_ENTRY, SECOND, cluster.now()))
                .handle((entry, error) -> error == null ? answered++ : failed++);
    }

    private void callForever() {
        call().thenRun(this::callForever);
    }

    private void offer(int count, int intervalMs) {
        repeat(count, () -> {
            call();
            run(intervalMs);
        });
        run(1100);
    }

    private void run(int durationMs) {
        repeat(durationMs, () -> {
            cluster.advance(MS);
            // The reply arrives in the following step.
            drain().forEach(request -> replies.add(new Reply(cluster.now() + 19 * MS, request)));
            while (!replies.isEmpty() && replies.peek().due <= cluster.now()) {
                replies.remove().request.answerAbsent();
            }
        });
    }

    private static void repeat(int count, Runnable action) {
        for (int i = 0; i < count; i++) {
            action.run();
        }
    }
}
