package annulus;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import annulus.WaitCall.Kind;
import annulus.internal.Call;
import annulus.internal.Loop;
import annulus.internal.MockCluster.Received;
import annulus.internal.Wire;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;

/** Watches, counters, feeds and the order of calls, against mock nodes. */
class CoordinationTest extends CoordinationFixture {
    private static final byte[] VALUE = {1};

    @Test
    void watchSkipsAnUnchangedReplyPollsAfterBusyAndIsCancelled() {
        KeyWatch watch = open("linearizable").watch(KEY);
        CompletableFuture<Entry> state = watch.nextAsync();
        answerValue(next(Wire.GET), 5, VALUE);
        result(state);
        state = watch.nextAsync();
        answerValue(next(Kind.CHANGE), 5, Wire.EMPTY);
        fail(next(Kind.CHANGE), Status.BUSY);
        answerValue(next(Wire.GET), 6, VALUE);
        assertEquals(6, Watcher.versionOf(result(state)).timestamp());
        watch.nextAsync();
        Received abandoned = next(Kind.CHANGE);
        watch.close();
        assertEquals(waiterOf(abandoned), waiterOf(next(Kind.CANCEL)));
    }

    @Test
    void addIsHedgedAndARefusalAwaitsTheOtherAttempt() {
        cluster.settings.hasHedging = true;
        CompletableFuture<Long> sum = open("linearizable").addAsync(KEY, 1);
        Received first = next(Wire.PUT);
        Received hedge = next(Wire.PUT);
        assertNotEquals(0, first.fields().number());
        assertEquals(List.of(first.fields().client(), first.fields().number(), "REPEATED DIRECT"),
                List.of(hedge.fields().client(), hedge.fields().number(), hedge.fields().hedgeFlags()));
        hedge.fail(RefusedException.OVERFLOW, 0, 0);
        first.reply(Wire.OK, Wire.buffer(40).putShort(28, (short) 8).putLong(32, 42).array());
        assertEquals(42, result(sum));
    }

    @Test
    void addBecomesRepeatableAfterALaterHello() {
        cluster.settings.hasCoordination = false;
        Namespace exact = open("linearizable");
        CompletableFuture<Long> sum = exact.addAsync(KEY, 1);
        Received plain = next(Wire.PUT);
        assertEquals(0, plain.fields().number());
        fail(plain, Status.MAY_BE_APPLIED);
        assertInstanceOf(MayBeAppliedException.class, error(sum));
        cluster.settings.hasCoordination = true;
        result(cluster.engine.namespace("lww", HedgeFixture.TIMEOUT));
        cluster.run(50 * Loop.MS);
        exact.addAsync(KEY, 1);
        Received keyed = next(Wire.PUT);
        assertTrue(keyed.sharesConnectionWith(plain) && keyed.fields().number() != 0);
    }

    @Test
    void blockingCallOvertakesOnlyTheWritesOfOtherThreads() throws InterruptedException {
        Namespace plain = open("lww");
        plain.putAsync(KEY, VALUE);
        Received put = next(Wire.PUT);
        CompletableFuture<Entry> own = blockingRead(plain);
        Thread other = new Thread(() -> blockingRead(plain));
        other.start();
        other.join();
        next(Wire.GET).serve();
        cluster.run(Loop.SECOND);
        assertNoRequest();
        assertFalse(own.isDone());
        put.serve();
        next(Wire.GET).serve();
        result(own);
    }

    @Test
    void blockingBatchOvertakesAnotherThreadAndKeepsItsOwnOrder() {
        Namespace plain = open("lww");
        plain.putAsync(KEY, VALUE);
        next(Wire.PUT);
        CompletableFuture<?> batch = CompletableFuture.runAsync(() -> plain.execute(new Batch().delete(KEY).read(KEY)),
                task -> new Thread(task).start());
        Received delete = next(Wire.DELETE);
        cluster.run(Loop.SECOND);
        assertNoRequest();
        delete.serve();
        next(Wire.GET).serve();
        result(batch);
    }

    @Test
    void followedFeedEndsWhenAnotherClusterResponds() {
        CompletableFuture<FeedPage> page = open("lww").feed(new FeedOptions()).nextPageAsync();
        next(Wire.CHANGES);
        cluster.replaceByAnotherCluster();
        assertEquals(Status.WRONG_CLUSTER, assertInstanceOf(RefusedException.class, error(page)).status());
    }

    @Test
    void linearizableFeedRequestsAMajorityUnlessThatIsRefused() {
        open("lww").feed(new FeedOptions()).nextPageAsync();
        assertEquals(0, flagsOf(next(Wire.CHANGES)));
        Namespace exact = open("linearizable");
        exact.feed(new FeedOptions().allowMissingNodes()).nextPageAsync();
        assertEquals(4, flagsOf(next(Wire.CHANGES)));
        exact.feed(new FeedOptions()).nextPageAsync();
        Received request = next(Wire.CHANGES);
        assertEquals(4 | 16, flagsOf(request));
        fail(request, Status.UNSUPPORTED);
        assertEquals(0, flagsOf(next(Wire.CHANGES)));
    }

    @Test
    void onlyAFeedThatEndsGivesUp() {
        Namespace plain = open("lww");
        assertInstanceOf(NotStartedException.class, error(failFirstCall(plain, new FeedOptions().untilCaughtUp())));
        CompletableFuture<FeedPage> followed = failFirstCall(plain, new FeedOptions());
        fail(next(Wire.CHANGES), Status.NO_FEED);
        assertInstanceOf(RefusedException.class, error(followed));
    }

    @Test
    void dueKeyExpiresOnlyAfterAReadAndBeforeTheFeedEnds() {
        Feed feed = open("lww").withTimeout(Duration.ofSeconds(60))
                .feed(new FeedOptions().untilCaughtUp().reportExpiry());
        CompletableFuture<FeedPage> page = feed.nextPageAsync();
        // The watermark is at 2 ms, and the only record expires at 1 ms.
        next(Wire.CHANGES).reply(Wire.OK, Wire.buffer(88 + 16 + 45).putLong(32, 2000L << 12).putInt(88, 1)
                .put(92, (byte) 1).putLong(112, 7).putLong(136, 1).putShort(144, (short) 1).put(146, (byte) 1)
                .put(148, (byte) 'k').array());
        assertEquals(1, result(page).changes().size());
        assertTrue(feed.hasMore());
        page = feed.nextPageAsync();
        next(Wire.GET).fail(Status.UNAVAILABLE.code(), 100_000, 0);
        next(Wire.GET).answerAbsent();
        Change delete = result(page).changes().get(0);
        assertTrue(delete.version().timestamp() == 7 && page.join().expiredAt(delete).isPresent());
        assertFalse(feed.hasMore());
    }

    private CompletableFuture<FeedPage> failFirstCall(Namespace namespace, FeedOptions options) {
        FeedReader reader = new FeedReader(namespace.withTimeout(Duration.ofSeconds(1)), options);
        reader.patience = 0;
        CompletableFuture<FeedPage> page = reader.fetch();
        next(Wire.CHANGES).fail(Status.UNAVAILABLE.code(), 100_000, 0);
        return page;
    }

    private CompletableFuture<Entry> blockingRead(Namespace namespace) {
        return cluster.engine.submit(namespace.newCall(Operation.read(KEY), KeyCall.TO_ENTRY, Call.Order.WAIT));
    }

    private static int flagsOf(Received changes) {
        return changes.bytes.getShort(12) & ~1;
    }
}
