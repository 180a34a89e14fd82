package annulus;

import static annulus.internal.Loop.MS;
import static annulus.internal.Loop.SECOND;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import annulus.internal.Call;
import annulus.internal.MockCluster.Received;
import annulus.internal.Wire;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;

/** The races between the attempts of one write. */
class HedgedWriteTest extends HedgeFixture {
    private static final int PAST_CAP = 106;

    private Namespace namespace;
    private CompletableFuture<WriteResult> call;
    private Received first;
    private Received second;

    @Test
    void attemptsAndLaterWritesHaveAscendingBounds() {
        hedge("lww", WriteOptions.NONE);
        assertEquals(first.fields().cap(), second.fields().floor());
        assertEquals(4, (second.fields().cap() - cluster.timestamp()) / TICKS_PER_MS);
        second.serve();
        assertEquals(result(call).version().timestamp(), floorOfNextWrite());
    }

    @Test
    void acknowledgementCountsOnceLaterAttemptsAreRefused() {
        hedge("lww", WriteOptions.NONE);
        first.answer(Wire.OK, first.fields().cap());
        assertWaits(call, 2);
        fail(second, Status.BUSY);
        assertEquals(first.fields().cap(), result(call).version().timestamp());
    }

    @Test
    void acknowledgementNeverCountsAfterALaterUnknownOutcome() {
        hedge("lww", WriteOptions.NONE);
        first.answer(Wire.OK, first.fields().cap());
        cluster.run(MS);
        fail(second, Status.MAY_BE_APPLIED);
        Received third = next(2, 1);
        assertEquals(second.fields().cap(), third.fields().floor());
        fail(third, Status.BAD_REQUEST);
        assertFails(MayBeAppliedException.class, call);
    }

    @Test
    void timeoutRaisesTheFloorToTheLastCap() {
        hedge("lww", WriteOptions.NONE);
        first.answer(Wire.OK, first.fields().cap());
        cluster.advance(2 * TIMEOUT);
        assertFails(MayBeAppliedException.class, call);
        namespace.withTimeout(Duration.ofNanos(4 * TIMEOUT)).deleteAsync(KEY);
        assertEquals(second.fields().cap(), next(0, 1).fields().floor());
    }

    @Test
    void interruptRaisesTheFloorBeforeTheNextWrite() {
        hedge("lww", WriteOptions.NONE);
        assertThrows(MayBeAppliedException.class, () -> cluster.engine.await(() -> {
            Thread.currentThread().interrupt();
            return call;
        }, true));
        assertTrue(Thread.interrupted());
        assertEquals(second.fields().cap(), floorOfNextWrite());
    }

    @Test
    void pastCapCorrectsTheEstimateAndDoublesTheMargin() {
        cluster.engine.repeatWrites(true);
        open("lww").putAsync(KEY, VALUE);
        long ahead = cluster.timestamp() + 250 * TICKS_PER_MS;
        first = next(0, 1);
        first.fail(PAST_CAP, 100, ahead);
        second = next(0, 1);
        assertEquals(first.fields().floor(), second.fields().floor());
        assertEquals(4, (second.fields().cap() - ahead) / TICKS_PER_MS);
        second.fail(PAST_CAP, 100, ahead);
        next(1, 1);
    }

    @Test
    void pastCapWaitsForALaterAttempt() {
        hedge("lww", WriteOptions.NONE);
        first.fail(PAST_CAP, 0, cluster.timestamp());
        assertWaits(call, 3);
    }

    @Test
    void cappedWriteIsNeverRepeatedWithoutBounds() {
        cluster.engine.repeatWrites(true);
        cluster.namespace("lww");
        cluster.settings.hasHedging = false;
        call = open("lww").putAsync(KEY, VALUE);
        fail(next(0, 1), Status.MAY_BE_APPLIED);
        cluster.run(MS);
        assertFails(MayBeAppliedException.class, call);
        assertEquals(List.of(), drain());
    }

    @Test
    void singleReplicaGetsNoCap() {
        cluster.engine.repeatWrites(true);
        cluster.settings.replicas = 1;
        call = open("lww").putAsync(KEY, VALUE);
        first = next(0, 1);
        assertEquals(-1, first.fields().cap());
        fail(first, Status.MAY_BE_APPLIED);
        assertFails(MayBeAppliedException.class, call);
    }

    @Test
    void floorIsSentAroundSlownessWithoutTheOption() {
        namespace = open("lww");
        call = namespace.putAsync(KEY, VALUE);
        first = next(0, 1);
        assertEquals(0, first.fields().flags());
        assertWaits(call, 50);
        first.serve();
        assertEquals(result(call).version().timestamp(), floorOfNextWrite());
        cluster.run(2100 * MS);
        namespace.putAsync(KEY, VALUE);
        second = next(0, 1);
        assertEquals(List.of(0L, -1L), List.of(second.fields().floor(), second.fields().cap()));
        second.serve();
        cluster.run(SECOND);
        namespace.putAsync(KEY, VALUE);
        assertEquals(0, next(0, 1).fields().flags());
    }

    @Test
    void storedRefusalIsFinal() {
        hedge("linearizable", IF_ABSENT);
        assertEquals("", first.fields().hedgeFlags());
        assertEquals("REPEATED DIRECT", second.fields().hedgeFlags());
        assertEquals(first.fields().client(), second.fields().client());
        assertEquals(first.fields().number(), second.fields().number());
        second.answer(Wire.CONDITION_FALSE, 1);
        assertFails(ConditionFailedException.class, call);
    }

    @Test
    void unstoredRefusalWaitsForTheHedge() {
        hedge("linearizable", IF_ABSENT);
        first.answer(Wire.CONDITION_FALSE, 1);
        assertWaits(call, 2);
        second.serve();
        result(call);
    }

    @Test
    void unstoredRefusalIsRepeatedAfterAnUnknownOutcome() {
        cluster.settings.localNodes = 2;
        hedge("linearizable", IF_ABSENT);
        fail(second, Status.MAY_BE_APPLIED);
        assertWaits(call, 1);
        first.answer(Wire.CONDITION_FALSE, 1);
        assertEquals("REPEATED", next(0, 1).fields().hedgeFlags());
    }

    @Test
    void falseVersionIsAlwaysFinal() {
        hedge("linearizable", new WriteOptions().ifVersion(new Version(1, 1, 1)));
        first.answer(Wire.CONDITION_FALSE, 2);
        assertFails(ConditionFailedException.class, call);
    }

    @Test
    void oldIdConsidersLaterAttempts() {
        hedge("linearizable", WriteOptions.NONE);
        fail(first, Status.OLD_ID);
        assertWaits(call, 50);
        fail(second, Status.MAY_BE_APPLIED);
        Received third = next(2, 1);
        assertEquals(first.fields().number(), third.fields().number());
        fail(third, Status.OLD_ID);
        assertFails(MayBeAppliedException.class, call);
    }

    @Test
    void oldIdOfAllAttemptsDropsTheKey() {
        hedge("linearizable", WriteOptions.NONE);
        fail(first, Status.OLD_ID);
        fail(second, Status.OLD_ID);
        assertEquals(0, next(1, 1).fields().number());
        assertWaits(call, 50);
    }

    @Test
    void fenceRestartsTheCallWithoutAdvancingOtherKeys() {
        hedge("linearizable", IF_ABSENT);
        long fence = 0;
        for (long leadUs : new long[] {50_000, 5_000_000}) {
            fence = first.fields().number() + leadUs;
            second.fail(Status.OLD_ID.code(), 0, fence);
            second = next(1, 1);
            assertTrue(second.fields().number() > fence);
            assertEquals("DIRECT", second.fields().hedgeFlags());
        }
        first.fail(Status.OLD_ID.code(), 0, fence);
        assertWaits(call, 1);
        second.answer(Wire.CONDITION_FALSE, 1);
        assertFails(ConditionFailedException.class, call);
        namespace.putAsync(Key.of("other"), VALUE);
        assertTrue(next(1, 1).fields().number() < fence);
    }

    @Test
    void writerTakesTheLowestFreeClientValueOfItsKey() {
        namespace = open("linearizable");
        first = putUnordered(KEY);
        long base = first.fields().client();
        assertEquals(base, putUnordered(Key.of("other")).fields().client());
        assertEquals(base + 1, putUnordered(KEY).fields().client());
        first.serve();
        assertEquals(base, putUnordered(KEY).fields().client());
        assertEquals(base + 2, putUnordered(KEY).fields().client());
    }

    /** Writes as a blocking call on another thread does. */
    private Received putUnordered(Key key) {
        Call<?> put = new KeyCall<>(namespace, Operation.put(key, VALUE, WriteOptions.NONE), KeyCall.TO_WRITTEN,
                TIMEOUT, cluster.now());
        put.orderBy(key, Call.Order.WAIT);
        cluster.engine.submit(put);
        return next(0, 1);
    }

    private void hedge(String name, WriteOptions options) {
        cluster.engine.repeatWrites(true);
        namespace = open(name);
        call = namespace.putAsync(KEY, VALUE, options);
        first = next(0, 1);
        second = next(1, 3);
    }

    private long floorOfNextWrite() {
        namespace.deleteAsync(KEY);
        Received delete = next(1, 1);
        delete.serve();
        return delete.fields().floor();
    }
}
