package annulus.internal;

import annulus.AnnulusException;
import annulus.MayBeAppliedException;
import annulus.Status;
import java.util.function.Consumer;

/** Starts calls, and ends each exactly once, by its deadline. One sweep serves all deadlines. */
final class Dispatcher {
    private static final long SWEEP_INTERVAL_MIN = 2 * Loop.MS;

    /** At or before the earliest deadline. */
    long nextSweepAt = Long.MAX_VALUE;

    private final Engine engine;
    private final Loop loop;
    private final Consumer<Call<?>> resume;
    private Call<?> newest;

    Dispatcher(Engine engine) {
        this.engine = engine;
        loop = engine.loop;
        resume = call -> loop.schedule(0, () -> begin(call));
    }

    boolean isIdle() {
        return newest == null;
    }

    void start(Call<?> call) {
        call.next = newest;
        if (newest != null) {
            newest.previous = call;
        }
        newest = call;
        nextSweepAt = Math.min(nextSweepAt, call.deadline);
        if (call.order == Call.Order.NONE || call.namespace.order.enter(call)) {
            begin(call);
        }
    }

    private void begin(Call<?> call) {
        if (call instanceof Gate) {
            succeed(call, null);
        } else if (call.delay > 0) {
            loop.schedule(loop.now + call.delay, () -> route(call));
        } else {
            route(call);
        }
    }

    /** Begins an attempt. */
    void route(Call<?> call) {
        if (!isWanted(call)) {
            return;
        }
        if (!call.isBound) {
            if (call.namespace != null && !call.isPinned) {
                call.binding = call.namespace.binding;
            }
            try {
                call.token = call.token(engine.topology.hashSeed);
                call.isBound = true;
            } catch (AnnulusException refusal) {
                if (refusal.status() == Status.ITEMS_MISMATCH) {
                    refuseKind(call, refusal);
                } else {
                    fail(call, refusal);
                }
                return;
            }
        }
        engine.router.route(call);
    }

    /** Ends a call that does not fit its namespace, after a lookup has shown whether the handle is outdated. */
    private void refuseKind(Call<?> call, AnnulusException refusal) {
        call.failure = new Failure(refusal.status().code(), 0, 0, refusal.getMessage());
        engine.refresher.afterLookup(null, () -> {
            if (call.namespace.changeOfKind != null) {
                call.failure = call.namespace.changeOfKind;
            }
            fail(call);
        });
    }

    /** Sets the call's body for a server. Returns false if the call has ended instead. */
    boolean encode(Call<?> call, Hello server) {
        if (!isWanted(call)) {
            return false;
        }
        if (call.body != null) {
            return true;
        }
        if (call.isWrite()) {
            if (!call.binding.isLinearizable() || call.omitsIdempotencyKey || !server.has(Hello.ONCE)) {
                releaseIdempotencyKey(call);
                if (call.mayBeApplied) {
                    fail(call);
                    return false;
                }
            } else if (call.idempotencyKey == null) {
                call.idempotencyKey = engine.idempotencyKeys.acquire(loop.now);
            }
        }
        try {
            call.body = call.encode(server);
        } catch (AnnulusException refusal) {
            fail(call, refusal);
        }
        return !call.hasEnded;
    }

    /** Ends the call if it has expired or was cancelled, and returns whether it is still running. */
    private boolean isWanted(Call<?> call) {
        if (!call.hasEnded && (loop.now >= call.deadline || call.future.isDone())) {
            expire(call);
        }
        return !call.hasEnded;
    }

    void sweep() {
        if (loop.now < nextSweepAt) {
            return;
        }
        long earliest = Long.MAX_VALUE;
        for (Call<?> call = newest, next; call != null; call = next) {
            next = call.next;
            if (loop.now >= call.deadline) {
                expire(call);
            } else {
                earliest = Math.min(earliest, call.deadline);
            }
        }
        nextSweepAt = Math.max(earliest, loop.now + SWEEP_INTERVAL_MIN);
    }

    private void expire(Call<?> call) {
        if (call.request != null || call.failure == null) {
            String detail = call.request != null ? " without a reply"
                    : " before the request was sent" + engine.cluster.describeConnectFailures();
            call.failure = Failure.local("timed out after " + call.timeout / Loop.MS + " ms" + detail);
        }
        fail(call);
    }

    void failAll(String reason) {
        while (newest != null) {
            newest.failure = Failure.local(reason);
            fail(newest);
        }
    }

    <T> void succeed(Call<T> call, Object answer) {
        if (!call.hasEnded) {
            try {
                call.result = call.toResult(answer);
            } catch (AnnulusException error) {
                call.error = error;
            }
            end(call);
        }
    }

    /** Ends the call with the failure of its last attempt. */
    void fail(Call<?> call) {
        if (!call.hasEnded) {
            fail(call, call.failure.toException());
        }
    }

    /** Ends the call with an error, unless an attempt may have been applied (rule 30). */
    void fail(Call<?> call, AnnulusException error) {
        boolean mayBeApplied = call.mayBeApplied || call.isWrite() && call.request != null;
        call.error = mayBeApplied ? new MayBeAppliedException(error.status(),
                "the write may have been applied: " + error.getMessage()) : error;
        end(call);
    }

    void releaseKey(Call<?> call) {
        if (call.heldLine != null) {
            call.namespace.order.leave(call, resume);
        }
    }

    private void releaseIdempotencyKey(Call<?> call) {
        if (call.idempotencyKey != null) {
            engine.idempotencyKeys.release(call.idempotencyKey);
            call.idempotencyKey = null;
        }
    }

    private void end(Call<?> call) {
        call.hasEnded = true;
        call.request = null;
        call.body = null;
        if (call.previous == null) {
            newest = call.next;
        } else {
            call.previous.next = call.next;
        }
        if (call.next != null) {
            call.next.previous = call.previous;
        }
        call.previous = null;
        call.next = null;
        releaseIdempotencyKey(call);
        if (!(call instanceof Gate)) {
            releaseKey(call);
        }
        if (call instanceof Lookup lookup && lookup.name == null) {
            if (lookup.onEnd != null) {
                loop.schedule(0, lookup.onEnd);
            }
        } else {
            loop.callbacks.add(call);
        }
    }
}
