package annulus;

import static annulus.internal.Loop.MS;
import static annulus.internal.Loop.SECOND;
import static annulus.internal.MockCluster.STEP;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import annulus.internal.MockCluster.Fields;
import annulus.internal.MockCluster.Received;
import annulus.internal.MockServer;
import annulus.internal.Wire;
import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;

/** When and where hedges are sent. */
class HedgeTest extends HedgeFixture {
    @Test
    void realLoopHedgesReadsAndWrites() throws IOException {
        Duration patience = Duration.ofSeconds(60);
        for (Batch batch : List.of(new Batch().read(Key.of("held")), new Batch().delete(Key.of("held")))) {
            try (MockServer first = new MockServer(); MockServer second = new MockServer()) {
                second.join(first);
                try (Client client = Client.builder(first.address()).repeatWrites(true).timeout(patience)
                        .connectTimeout(patience).connect()) {
                    assertTrue(client.namespace("lww").execute(batch).get(0).error().isEmpty());
                }
            }
        }
    }

    @Test
    void delayDoublesAndTheFirstReplyWins() {
        CompletableFuture<?> get = open("lww").getAsync(KEY);
        assertEquals(2, cluster.connectionCount());
        Received first = next(0, 1);
        assertWaits(get, 2);
        next(1, 1);
        assertWaits(get, 4);
        fail(next(2, 1), Status.CORRUPT);
        assertWaits(get, 50);
        first.serve();
        result(get);
    }

    @Test
    void slowShardIsAvoidedUntilWellAfterItsReply() {
        cluster.settings.shards = 2;
        Namespace otherShard = open("siblings");
        Namespace lww = open("lww");
        lww.getAsync(KEY);
        Received stranded = next(0, 1);
        next(1, 3).serve();
        cluster.run(47 * MS);
        lww.getAsync(KEY);
        next(1, 1).serve();
        otherShard.getAsync(KEY);
        next(0, 1).serve();
        lww.putAsync(KEY, VALUE, IF_ABSENT);
        next(0, 1).serve();
        stranded.serve();
        cluster.run(380 * MS);
        lww.getAsync(KEY);
        next(1, 1).serve();
        cluster.run(40 * MS);
        lww.getAsync(KEY);
        next(0, 1);
    }

    @Test
    void budgetLimitsHedgesUnlessTheNodeIsSilent() {
        Namespace lww = openWithFullBudget("lww");
        for (int i = 0; i < 100; i++) {
            lww.getAsync(KEY);
        }
        cluster.run(STEP);
        for (Received request : drain().subList(0, 12)) {
            request.serve();
            cluster.run(STEP);
        }
        assertEquals(10, cluster.received.size());
        drain().forEach(request -> request.fail(Status.BUSY.code(), 100, 0));
        cluster.run(4 * MS);
        assertTrue(cluster.received.size() >= 100 - 12 - 10);
    }

    @Test
    void firstCallWaitsAsLongAsTheServerSuggests() {
        cluster.settings.hedgeDelayMs = 60;
        CompletableFuture<?> get = open("lww").withReadLevel(Level.EACH).getAsync(KEY);
        assertFalse(next(0, 1).isMarked);
        assertWaits(get, 55);
        assertTrue(next(1, 10).isMarked);
    }

    @Test
    void refusedHedgePostponesTheNextOneWhichIsNotMarked() {
        CompletableFuture<?> get = open("lww").getAsync(KEY);
        next(0, 1);
        next(1, 3).fail(Status.BUSY.code(), 50, 0);
        assertWaits(get, 45);
        assertFalse(next(2, 30).isMarked);
    }

    @Test
    void namespacesAndSizesHaveTheirOwnDelays() {
        Namespace exact = open("linearizable");
        CompletableFuture<?> large = exact.putAsync(KEY, new byte[20_000]);
        next(0, 1);
        new Namespace(cluster.engine, "lww", cluster.namespace("lww"), TIMEOUT, TIMEOUT, Level.DEFAULT, Level.DEFAULT)
                .getAsync(KEY);
        next(0, 1);
        assertWaits(large, 4);
    }

    @Test
    void needlessHedgeDoublesTheDelay() {
        Namespace lww = open("lww");
        lww.getAsync(KEY);
        Received first = next(0, 1);
        Received hedge = next(1, 3);
        first.serve();
        cluster.run(STEP);
        hedge.serve();
        cluster.run(SECOND);
        CompletableFuture<?> get = lww.getAsync(KEY);
        next(0, 1);
        assertWaits(get, 3);
        next(1, 2);
    }

    @Test
    void pauseOfTheClientCausesNoHedge() {
        CompletableFuture<?> get = open("lww").getAsync(KEY);
        Received request = next(0, 1);
        cluster.advance(50 * MS);
        request.serve();
        result(get);
        assertEquals(List.of(), drain());
    }

    @Test
    void hedgingBeginsWithALaterHello() {
        cluster.settings.hasHedging = false;
        cluster.engine.repeatWrites(true);
        Namespace lww = open("lww");
        CompletableFuture<?> put = lww.putAsync(KEY, VALUE);
        assertEquals(0, next(0, 1).fields().flags());
        lww.getAsync(Key.of("other"));
        Received get = next(0, 1);
        assertWaits(put, 50);
        fail(get, Status.BUSY);
        next(1, 10).serve();
        cluster.settings.hasHedging = true;
        cluster.engine.namespace("lww", TIMEOUT);
        assertWaits(put, 50);
        lww.getAsync(Key.of("other"));
        next(0, 1);
        next(1, 21);
    }

    @Test
    void hedgesStayInTheDataCentre() {
        cluster.settings.localNodes = 1;
        assertNotHedged(open("lww").getAsync(KEY));
    }

    @Test
    void slownessNeverSelectsANodeThatIsNoReplica() {
        cluster.settings.replicas = 2;
        Namespace lww = open("lww");
        CompletableFuture<?> get = lww.getAsync(KEY);
        next(0, 1);
        Received second = next(1, 3);
        assertWaits(get, 50);
        second.serve();
        lww.getAsync(KEY);
        next(1, 1);
    }

    @Test
    void levelAllAndUnrepeatableWritesAreNotHedged() {
        cluster.engine.repeatWrites(true);
        Namespace lww = open("lww");
        Namespace siblings = open("siblings");
        assertNotHedged(lww.withReadLevel(Level.ALL).getAsync(Key.of("other")));
        assertEquals(0, assertNotHedged(siblings.putAsync(KEY, VALUE)).flags());
        assertEquals(-1, assertNotHedged(lww.putAsync(KEY, VALUE, IF_ABSENT)).cap());
    }

    @Test
    void unrepeatableWriteMakesABusyShardSlow() {
        Namespace lww = open("lww");
        lww.putAsync(Key.of("other"), VALUE);
        next(0, 1);
        for (int i = 0; i < 48; i++) {
            lww.getAsync(KEY);
            cluster.run(STEP);
            Received get = cluster.received.remove();
            assertTrue(get.node == 0 ? i < 40 : i >= 32, "step " + i);
            get.serve();
        }
    }

    @Test
    void unsentWriteMovesAndIsSentOnce() {
        cluster.settings.window = 1;
        Namespace siblings = open("siblings");
        CompletableFuture<?> first = siblings.putAsync(Key.of("other"), VALUE);
        CompletableFuture<?> second = siblings.putAsync(KEY, VALUE);
        Received blocking = next(0, 1);
        next(1, 3);
        blocking.serve();
        result(first);
        assertWaits(second, 50);
    }

    @Test
    void unavailableNodeIsLeftAtOnceWithoutTheBudget() {
        Namespace lww = open("lww");
        for (int i = 0; i < 50; i++) {
            lww.putAsync(Key.of("k" + i), VALUE);
        }
        cluster.run(STEP);
        drain().forEach(request -> request.fail(Status.UNAVAILABLE.code(), 100, 0));
        cluster.run(STEP);
        assertEquals(50, drain().stream().filter(request -> request.node == 1).count());
    }

    @Test
    void unavailableNodeRanksLast() {
        open("lww").getAsync(KEY);
        fail(next(0, 1), Status.UNAVAILABLE);
        fail(next(1, 1), Status.BUSY);
        fail(next(2, 20), Status.BUSY);
        next(1, 40);
        next(2, 40);
    }

    @Test
    void stalledDiskIsLeftWithoutTheBudget() {
        Namespace exact = open("linearizable");
        for (int i = 0; i < 30; i++) {
            exact.putAsync(Key.of("k" + i), VALUE);
        }
        int hedges = 0;
        for (int i = 0; i < 48; i++) {
            exact.getAsync(KEY);
            cluster.run(STEP);
            for (Received request : drain()) {
                if (request.fields().verb() == Wire.GET) {
                    request.serve();
                } else if (request.node != 0) {
                    hedges++;
                    fail(request, Status.CORRUPT);
                }
            }
            assertTrue(i >= 32 || hedges <= 10, "step " + i);
        }
        assertEquals(30, hedges);
    }

    @Test
    void movingQueueGetsOnlyTheBudgetAndItsReserve() {
        Namespace lww = openWithFullBudget("lww");
        for (int i = 0; i < 200; i++) {
            lww.getAsync(KEY);
        }
        cluster.run(STEP);
        List<Received> queue = drain();
        int hedges = 0;
        for (Received request : queue) {
            // Errors earn no hedges.
            fail(request, Status.CORRUPT);
            cluster.run(STEP);
            hedges += cluster.received.size();
            drain().forEach(hedge -> fail(hedge, Status.CORRUPT));
        }
        assertEquals(20, hedges);
    }

    @Test
    void addIsNotHedged() {
        assertEquals(1 << 15, assertNotHedged(open("linearizable").addAsync(KEY, 1)).flags());
    }

    @Test
    void rateLimitPausesHedges() {
        CompletableFuture<?> get = open("lww").getAsync(KEY);
        next(0, 1);
        next(1, 3).fail(Status.RATE_LIMITED.code(), 50, 0);
        assertWaits(get, 49);
        next(1, 20);
    }

    @Test
    void batchIsHedgedAsOneRequestWithOneEntryPerKey() {
        Batch batch = new Batch();
        for (int i = 0; i < 201; i++) {
            batch.put(Key.of("k" + i % 200), VALUE);
        }
        CompletableFuture<List<Outcome>> call = open("linearizable").executeAsync(batch);
        Received first = next(0, 1);
        // Its class allows 0.8 ms for the transfer.
        assertWaits(call, 20);
        Received hedge = next(1, 2);
        assertEquals(200, hedge.entries.size());
        for (int i = 0; i < 200; i++) {
            assertEquals(first.entries.get(i).number(), hedge.entries.get(i).number());
            assertEquals("REPEATED DIRECT", hedge.entries.get(i).hedgeFlags());
        }
        hedge.serve();
        next(1, 1).serve();
        result(call).forEach(Outcome::written);
    }

    @Test
    void hedgedPageSurvivesACancelledWait() {
        for (Pages pages : List.of(open("lww").scan(), open("items").range(Range.of("g")))) {
            pages.nextPageAsync().cancel(false);
            Received first = next(0, 1);
            next(1, 21).serve();
            cluster.run(MS);
            first.serve();
            cluster.run(SECOND);
            assertEquals(List.of(), result(pages.nextPageAsync()));
            assertFalse(pages.hasMore());
        }
    }

    @Test
    void cancelledWriteIsNotHedgedAndKeepsItsOrder() {
        Namespace exact = open("linearizable");
        CompletableFuture<?> put = exact.putAsync(KEY, VALUE);
        Received first = next(0, 1);
        put.cancel(false);
        assertWaits(exact.deleteAsync(KEY), 50);
        first.serve();
        assertEquals(Wire.DELETE, next(0, 1).fields().verb());
    }

    private Fields assertNotHedged(CompletableFuture<?> call) {
        Fields fields = next(0, 1).fields();
        assertWaits(call, 300);
        return fields;
    }
}
