package annulus;

import static annulus.internal.Loop.SECOND;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertTrue;

import annulus.WaitCall.Kind;
import annulus.internal.MockCluster.Received;
import annulus.internal.Wire;
import java.time.Duration;
import java.util.Arrays;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;

/** Leases, queues and abandoned acquisitions. The lease of these locks is 899.5 s. */
class LockTest extends CoordinationFixture {
    private static final LockOptions LASTING = new LockOptions().ttl(Duration.ofSeconds(1000));
    private static final byte[] OTHER = {1};
    private static final byte[] TURN = {1};
    private static final byte[] AGAIN = {0};

    private CompletableFuture<KeyLock> call;

    @Test
    void suspensionEndsTheLeaseButAStepOfTheWallClockDoesNot() {
        KeyLock lock = acquire();
        cluster.jump(2000 * SECOND, 0);
        assertTrue(lock.isHeld());
        cluster.jump(400 * SECOND, 400 * SECOND);
        Received renewal = next(Wire.PUT);
        cluster.jump(500 * SECOND, 500 * SECOND);
        assertFalse(lock.isHeld());
        renewal.serve();
        result(lock.lost());
        assertFalse(lock.isHeld());
    }

    @Test
    void wallClockEndsTheLeaseIfThereIsNoUptime() {
        cluster.removeUptime();
        KeyLock lock = acquire();
        cluster.jump(-2000 * SECOND, 0);
        assertTrue(lock.isHeld());
        cluster.jump(900 * SECOND, 0);
        result(lock.lost());
    }

    @Test
    void lockRequestsPassABacklogOnTheirOwnConnection() {
        cluster.settings.window = 1;
        Namespace exact = open("linearizable");
        exact.putAsync(KEY, OTHER);
        exact.putAsync(Key.of("queued"), OTHER);
        Received stalled = next(Wire.PUT);
        KeyLock lock = acquire();
        CompletableFuture<Void> release = lock.closeAsync();
        Received delete = next(Wire.DELETE);
        assertFalse(delete.sharesConnectionWith(stalled));
        delete.serve();
        result(release);
    }

    @Test
    void rateLimitDelaysNoRenewalBeyondTheLease() {
        acquire();
        cluster.jump(800 * SECOND, 800 * SECOND);
        next(Wire.PUT).fail(Status.RATE_LIMITED.code(), 200_000, 0);
        next(Wire.PUT);
    }

    @Test
    void releaseOfAnExpiredKeyDoesNotWaitForItsTimeout() {
        KeyLock lock = acquire();
        cluster.jump(1000 * SECOND, 1000 * SECOND);
        Arrays.fill(cluster.isPaused, true);
        result(lock.closeAsync());
    }

    @Test
    void cancelledCallAwaitsItsWriteAndDeletesItsValue() {
        cluster.settings.hasCoordination = false;
        call = open("linearizable").lockAsync(KEY, LASTING);
        next(Wire.GET).answerAbsent();
        Received put = next(Wire.PUT);
        call.cancel(false);
        assertNoRequest();
        put.answer(Wire.OK, 7);
        answerValue(next(Wire.GET), 7, valueOf(put));
        assertEquals(7, next(Wire.DELETE).bytes.getLong(16));
    }

    @Test
    void cancelledCallWritesAgainAfterAnUnknownOutcome() {
        Received put = begin(LASTING);
        call.cancel(false);
        fail(put, Status.MAY_BE_APPLIED);
        fail(next(Wire.PUT), Status.OLD_ID);
        next(Kind.CANCEL).reply(Wire.OK, AGAIN);
        next(Wire.PUT).answer(Wire.CONDITION_FALSE, 7);
        answerValue(next(Wire.GET), 7, valueOf(put));
        next(Wire.DELETE);
    }

    @Test
    void waiterSendsOnlyQueueUntilItsTurnAndAfterALostRace() {
        call = open("linearizable").lockAsync(KEY, LASTING);
        answerValue(next(Wire.GET), 5, OTHER);
        Received first = next(Kind.QUEUE);
        assertEquals(5, first.bytes.getLong(16));
        first.reply(Wire.OK, AGAIN);
        next(Kind.QUEUE).reply(Wire.OK, AGAIN);
        Received third = next(Kind.QUEUE);
        assertTrue(third.bytes.getLong(44) >= 100_000);
        third.reply(Wire.OK, TURN);
        next(Wire.PUT).answer(Wire.CONDITION_FALSE, 9);
        Received last = next(Kind.QUEUE);
        assertEquals(9, last.bytes.getLong(16));
        assertEquals(waiterOf(first), waiterOf(last));
        last.reply(Wire.OK, TURN);
        next(Wire.PUT).answer(Wire.OK, 11);
        assertEquals(11, result(call).token());
        assertNoRequest();
    }

    @Test
    void limitedWaitEndsWithoutAReplyToQueueAndCancelsIt() {
        call = open("linearizable").lockAsync(KEY, LASTING.maxWait(Duration.ofSeconds(1)));
        answerValue(next(Wire.GET), 5, OTHER);
        Received queue = next(Kind.QUEUE);
        answerValue(next(Wire.GET), 5, OTHER);
        assertInstanceOf(ConditionFailedException.class, error(call));
        Received cancel = next(Kind.CANCEL);
        assertTrue(cancel.sharesConnectionWith(queue) && waiterOf(cancel) == waiterOf(queue));
    }

    @Test
    void waiterPollsWhileTheNodeHasNoRoomForIt() {
        call = open("linearizable").lockAsync(KEY, LASTING);
        answerValue(next(Wire.GET), 5, OTHER);
        fail(next(Kind.QUEUE), Status.BUSY);
        answerValue(next(Wire.GET), 5, OTHER);
        fail(next(Kind.CHANGE), Status.BUSY);
        next(Wire.GET).answerAbsent();
        next(Wire.PUT).serve();
        assertTrue(result(call).isHeld());
    }

    /** Returns the acquiring write. */
    private Received begin(LockOptions options) {
        call = open("linearizable").lockAsync(KEY, options);
        next(Wire.GET).answerAbsent();
        next(Kind.QUEUE).reply(Wire.OK, TURN);
        return next(Wire.PUT);
    }

    private KeyLock acquire() {
        begin(LASTING).serve();
        return result(call);
    }

    private static byte[] valueOf(Received put) {
        return Arrays.copyOfRange(put.bytes.array(), put.bytes.capacity() - 32, put.bytes.capacity());
    }
}
