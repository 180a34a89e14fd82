package annulus;

import annulus.internal.Hello;
import annulus.internal.Loop;
import annulus.internal.Reader;
import annulus.internal.Scope;
import annulus.internal.Waiter;
import annulus.internal.Wire;

/** Waits for a turn at a lock, or cancels a waiter. The result is true if the waiter has its turn. */
final class QueueCall extends WaitCall<Boolean> {
    private static final long WAIT = 60 * Loop.SECOND;

    private final long waitingSince;

    private QueueCall(Namespace namespace, Key key, Version seen, Waiter waiter, long waitingSince, long timeout) {
        super(namespace, key, seen, waiter, Math.min(WAIT, timeout), timeout);
        this.waitingSince = waitingSince;
    }

    /** The call ends after the time {@code left} at the latest, even without a reply. */
    static QueueCall queue(Namespace namespace, Key key, Version seen, Waiter waiter, long waitingSince, long left) {
        return new QueueCall(namespace, key, seen, waiter, waitingSince, Math.min(left, WAIT + namespace.timeout));
    }

    /** The call sends nothing unless a node has received the waiter's ID. */
    static QueueCall cancel(Namespace namespace, Key key, Waiter waiter) {
        QueueCall call = new QueueCall(namespace, key, Watcher.ABSENT, waiter, 0, Loop.SECOND);
        call.isCancel = true;
        call.joinWatch(0);
        call.completeIn(Scope.BACKGROUND);
        return call;
    }

    @Override
    protected byte[] encode(Hello server) {
        Checks.feature(server, Hello.COORDINATION, "queues of waiters");
        return isCancel ? encode(Kind.CANCEL, 0) : encode(Kind.QUEUE, (Loop.time() - waitingSince) / 1000);
    }

    @Override
    protected Object decode(int status, Reader reply) {
        int turn = reply.u8();
        reply.finish();
        Reader.check(status == Wire.OK && turn <= 1, "the reply to a waiter is invalid");
        return turn == 1;
    }

    @Override
    protected Boolean toResult(Object answer) {
        return Boolean.TRUE.equals(answer);
    }
}
