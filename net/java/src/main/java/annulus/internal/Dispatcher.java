package annulus.internal;

import annulus.AnnulusException;
import annulus.MayBeAppliedException;
import annulus.Status;
import java.util.function.Consumer;

/** Starts calls, and ends each exactly once, by its deadline. One sweep serves all deadlines. */
final class Dispatcher {
    private static final long SWEEP_INTERVAL_MIN = 2 * Loop.MS;
    /** Keeps the sweeps of a large backlog from occupying the loop. */
    private static final long SWEEP_INTERVAL_PER_CALL = 200;
    private static final AnnulusException CANCELLED = Failure.local("cancelled").toException();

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

    private boolean isRunning(Call<?> call) {
        return call == newest || call.previous != null;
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
        } else if (call.isBlocking) {
            loop.schedule(KeyOrder.overtakesAt(call), () -> overtake(call));
        }
    }

    private void overtake(Call<?> call) {
        if (call.awaitedLine == null) {
            return;
        }
        if (KeyOrder.mayOvertake(call)) {
            KeyOrder.overtake(call, resume);
        } else {
            loop.schedule(loop.now + KeyOrder.patience(call), () -> overtake(call));
        }
    }

    /** Completes all alarms before their time. */
    void ringAlarms() {
        for (Call<?> call = newest, next; call != null; call = next) {
            next = call.next;
            if (call instanceof Alarm) {
                succeed(call, null);
            }
        }
    }

    private void begin(Call<?> call) {
        if (call instanceof Gate) {
            succeed(call, null);
        } else if (call instanceof Alarm) {
            stopIfCancelled(call);
        } else if (call.isCancel) {
            beginCancel(call);
        } else if (call.delay > 0) {
            loop.schedule(loop.now + call.delay, () -> route(call));
        } else {
            route(call);
        }
    }

    /** A CANCEL goes to the shard that has received its waiter's last request. */
    private void beginCancel(Call<?> call) {
        call.preferred = call.waiter.connection;
        if (call.preferred == null) {
            succeed(call, null);
        } else {
            route(call);
        }
    }

    /** Finds another connection for an attempt that was not sent. */
    void reroute(Attempt attempt) {
        if (attempt.isQueued()) {
            attempt.call.unqueue();
            route(attempt.call);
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
            if (call.exactCall != null && !call.binding.isLinearizable()) {
                refuseMode(call);
                return;
            }
            if (call.hasLocalCondition()) {
                call.namespace.warnOfCondition(loop.callbacks);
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
        if (call.lastUnanswered() == null) {
            engine.router.route(call);
        } else {
            engine.hedges.replace(call);
        }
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

    /** Ends a call that requires a linearizable namespace, unless a lookup shows that the handle is outdated. */
    private void refuseMode(Call<?> call) {
        call.failure = new Failure(Status.BAD_REQUEST.code(), 0, 0, "`" + call.exactCall + "` requires a linearizable "
                + "namespace, but `" + call.namespace.name + "` is " + call.namespace.mode()
                + "; create one with `annulus ns create NAME --mode linearizable`");
        engine.refresher.afterLookup(null, () -> {
            if (call.namespace.binding.isLinearizable()) {
                call.failure = null;
                route(call);
            } else {
                fail(call);
            }
        });
    }

    /** Sets the call's body for the attempt's connection. Returns false if the attempt must not be sent. */
    boolean encode(Attempt attempt) {
        Call<?> call = attempt.call;
        if (!attempt.isQueued() || !isWanted(call)) {
            return false;
        }
        boolean hasBounds = call.isWrite() && engine.bounds.areNeeded(attempt);
        if (call.body != null && call.hasBounds == hasBounds) {
            return true;
        }
        call.hasBounds = hasBounds;
        Hello server = attempt.connection.hello;
        if (call.isWrite()) {
            boolean isKeyed = call.binding.isLinearizable() && !call.omitsIdempotencyKey
                    && server.has(call.idempotencyFeatures);
            // A repetition needs the same protection as the attempts that may be applied.
            if (call.latest != null && !(call.isCapped() ? hasBounds : isKeyed)) {
                fail(call, (call.failure != null ? call.failure : Failure.local("no reply")).toException());
                return false;
            }
            if (!isKeyed) {
                engine.idempotencyKeys.release(call);
            } else if (call.idempotencyKey == null) {
                engine.idempotencyKeys.acquire(attempt, loop.now);
            }
        }
        try {
            call.body = call.encode(server);
        } catch (AnnulusException refusal) {
            fail(call, refusal);
        }
        return !call.hasEnded;
    }

    /** Returns the encoded body, completed with the fields that depend on the time of sending. */
    byte[] seal(Attempt attempt) {
        Call<?> call = attempt.call;
        if (call.hasBounds) {
            engine.bounds.write(attempt);
        } else if (call.isWrite() && call.binding.isLinearizable() && attempt.connection.hasHedging) {
            attempt.isRepeated = call.latest != null;
            Wire.addFlags(call.body, (attempt.isRepeated ? Wire.REPEATED : 0) | (attempt.isDetour ? Wire.DIRECT : 0));
        }
        return call.body;
    }

    /** Ends the call if it has expired, and returns whether it may send another attempt. */
    private boolean isWanted(Call<?> call) {
        if (!call.hasEnded && loop.now >= call.deadline) {
            expire(call);
        }
        return !call.hasEnded && !stopIfCancelled(call);
    }

    /**
     * Returns whether a running call was cancelled. An unanswered write without a cap keeps holding its key, because it
     * could replace the caller's next write. Any other cancelled call ends.
     */
    boolean stopIfCancelled(Call<?> call) {
        if (!call.future.isDone()) {
            return false;
        }
        call.unqueue();
        if (!call.isWrite() || call.isCapped() || call.lastUnanswered() == null) {
            expire(call);
        }
        return true;
    }

    /** Frees a call whose future the application has completed, without waiting for its deadline. */
    void cancel(Call<?> call) {
        if (isRunning(call)) {
            stopIfCancelled(call);
        }
    }

    void open(Gate gate) {
        if (isRunning(gate)) {
            expire(gate);
        }
        releaseKey(gate);
    }

    void noteSkip(Gate gate) {
        gate.namespace.order.noteSkip(gate, resume);
    }

    void sweep() {
        if (loop.now < nextSweepAt) {
            return;
        }
        long earliest = Long.MAX_VALUE;
        long interval = SWEEP_INTERVAL_MIN;
        for (Call<?> call = newest, next; call != null; call = next) {
            next = call.next;
            if (loop.now >= call.deadline) {
                expire(call);
            } else {
                earliest = Math.min(earliest, call.deadline);
                interval += SWEEP_INTERVAL_PER_CALL;
            }
        }
        nextSweepAt = Math.max(earliest, loop.now + interval);
    }

    private void expire(Call<?> call) {
        boolean isUnanswered = call.lastUnanswered() != null;
        if (call instanceof Alarm) {
            succeed(call, null);
        } else if (call instanceof Gate) {
            call.failure = new Failure(Status.EXPIRED.code(), 0, 0, "timed out behind this client's calls on the key");
        } else if (isUnanswered || call.failure == null) {
            String detail = isUnanswered ? " without a reply"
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
            // Nobody reads the error of a cancelled call, and its stack trace would cost more than the rest.
            fail(call, call.future.isDone() ? CANCELLED : call.failure.toException());
        }
    }

    /** Ends the call with an error, unless an attempt may have been applied (rule 30). */
    void fail(Call<?> call, AnnulusException error) {
        if (call.isCapped()) {
            engine.bounds.raiseFloor(call.latest.cap);
        }
        boolean mayBeApplied = call.hasEffect() && call.latest != null;
        call.error = mayBeApplied ? new MayBeAppliedException(error.status(),
                "the write may have been applied: " + error.getMessage()) : error;
        end(call);
    }

    private void releaseKey(Call<?> call) {
        if (call.heldLine != null) {
            call.namespace.order.leave(call, resume);
        }
    }

    private void end(Call<?> call) {
        call.hasEnded = true;
        call.forgetAll();
        call.body = null;
        call.onEnd();
        KeyOrder.withdraw(call, resume);
        engine.reports.onEnd(call, loop.now);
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
        engine.idempotencyKeys.release(call);
        if (!(call instanceof Gate)) {
            releaseKey(call);
        }
        if (call instanceof Lookup lookup && lookup.name == null) {
            if (lookup.onEnd != null) {
                loop.schedule(0, lookup.onEnd);
            }
        } else {
            loop.callbacks.add(call, call.origin);
        }
    }
}
