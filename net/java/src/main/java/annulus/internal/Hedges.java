package annulus.internal;

/**
 * Sends an overdue call to another replica, and finds slow shards. While a call has an unanswered attempt, only this
 * class begins further attempts.
 */
final class Hedges {
    static final int DOUBLINGS_MAX = 10;

    /** The budget counts fiftieths of a hedge. */
    private static final int HEDGE_COST = 50;
    private static final int BUDGET_MAX = 20 * HEDGE_COST;
    /**
     * Only stuck attempts may use this part of the budget, so that jitter on all nodes cannot hold up a failover. A new
     * client has this part, and one more hedge.
     */
    private static final int BUDGET_RESERVE = 10 * HEDGE_COST;
    private static final int STUCK_DELAYS = 4;

    final HedgeTimers timers = new HedgeTimers();
    final HedgeDelays delays = new HedgeDelays();
    /** Whether any connection has negotiated the feature. */
    boolean isOffered;

    private final Engine engine;
    private final Loop loop;
    private int budget = BUDGET_RESERVE + HEDGE_COST;

    Hedges(Engine engine) {
        this.engine = engine;
        loop = engine.loop;
    }

    /** Starts the timer of an attempt, unless it already runs because the call has waited in another queue. */
    void onRouted(Attempt attempt) {
        Call<?> call = attempt.call;
        if (isOffered && call.hasPromptReply()) {
            attempt.firstDelay = delays.of(call).get();
            attempt.delay = attempt.firstDelay << Math.min(call.attempts, DOUBLINGS_MAX);
            if (call.timerIndex < 0 && !call.needsAllReplicas() && engine.router.hasSeveralReplicas(call)) {
                timers.set(call, loop.now + attempt.delay);
            }
        }
    }

    /** Learns from the attempt that has just answered its call. A batch counts once. */
    void onAnswered(Attempt attempt) {
        Request request = attempt.request;
        if (attempt.delay > 0 && !request.isSampled) {
            request.isSampled = true;
            budget = Math.min(BUDGET_MAX, budget + 1);
            if (!attempt.call.needsAllReplicas()) {
                learn(attempt);
            }
        }
        for (Attempt loser = attempt.earlier; loser != null; loser = loser.earlier) {
            if (loser.isUnanswered) {
                strand(loser);
            }
        }
    }

    /** Called after the reply, or the loss of the connection. */
    void onRequestEnd(Request request) {
        request.endedAt = loop.now;
        Attempt first = request.first;
        if (first != null && first.delay > 0) {
            engine.router.health(first.call, first.connection).onEnd(request.sentAt, first.delay, loop.now);
        }
        if (request.strandedOn != null) {
            request.strandedOn.onStrandedEnd(loop.now - request.sentAt, loop.now);
            engine.bounds.onStrandedEnd(request.strandedOn.slowUntil);
        }
    }

    /** A timer is due only after a look at the sockets, so that a pause of this process causes no hedges. */
    void runTimers() {
        while (timers.nextAt() <= loop.selectedAt) {
            Call<?> call = timers.removeNext();
            if (!engine.dispatcher.stopIfCancelled(call)) {
                onTimer(call);
            }
        }
    }

    /** Replaces an attempt that has failed while another is unanswered, without delay or cost. */
    void replace(Call<?> call) {
        if (call.queued == null) {
            Connection target = engine.router.hedgeTarget(call);
            if (target != null) {
                send(call, target);
            }
        }
        call.needsUntriedNode = false;
    }

    private void onTimer(Call<?> call) {
        Attempt awaited = call.queued != null ? call.queued : call.lastUnanswered();
        if (awaited == null || awaited.connection != null && !awaited.connection.hasHedging) {
            return;
        }
        // A short wait for the socket must not hide that the connection has been silent for the whole delay.
        long rest = awaited.request == null ? 0 : awaited.request.sentAt + awaited.delay - loop.now;
        if (rest > 0 && rest <= awaited.delay / 4) {
            timers.set(call, loop.now + rest);
            return;
        }
        strandOverdue(call);
        if (awaited.isQueued() ? !call.hasLocalCondition() : call.isRepeatable()) {
            Connection target = engine.router.hedgeTarget(call);
            if (target != null && admit(awaited, target)) {
                call.attempts += awaited.isQueued() ? 1 : 0;
                send(call, target);
                return;
            }
        }
        // The interval grows in a long wait, or a large backlog would keep the loop busy with its timers.
        timers.set(call, loop.now + Math.max(awaited.delay, (loop.now - awaited.routedAt) / 4));
    }

    private void send(Call<?> call, Connection target) {
        timers.cancel(call);
        engine.router.enqueue(call, target);
    }

    /** Returns whether the call may go to the target, and pays for a hedge that is not free. */
    private boolean admit(Attempt awaited, Connection target) {
        Connection source = awaited.connection;
        if (source != null && !isSlow(awaited, target)
                && (awaited.isQueued() ? isSlow(awaited, source) : isStalled(awaited))) {
            return true;
        }
        if (target.isBacklogged(awaited.call)) {
            return false;
        }
        if (awaited.isQueued()) {
            return (source == null || source.isBacklogged(awaited.call))
                    && engine.router.health(awaited.call, target).strandedRequests == 0;
        }
        if (awaited.request.hedgePaidAt != loop.now) {
            if (budget < HEDGE_COST + (isStuck(awaited) ? 0 : BUDGET_RESERVE)) {
                return false;
            }
            budget -= HEDGE_COST;
            awaited.request.hedgePaidAt = loop.now;
        }
        return true;
    }

    private boolean isSlow(Attempt awaited, Connection connection) {
        return connection.isSilentFor(awaited.delay) || engine.router.health(awaited.call, connection).isSlow(loop.now);
    }

    private boolean isStalled(Attempt sent) {
        return sent.connection.isSilentFor(sent.delay)
                || engine.router.health(sent.call, sent.connection).isStalledSince(loop.now - sent.delay);
    }

    private boolean isStuck(Attempt sent) {
        return loop.now - sent.request.sentAt >= STUCK_DELAYS * sent.delay;
    }

    private void strandOverdue(Call<?> call) {
        for (Attempt attempt = call.latest; attempt != null; attempt = attempt.earlier) {
            long waited = loop.now - attempt.request.sentAt;
            if (attempt.isUnanswered && waited >= attempt.delay
                    && (attempt.connection.isSilentFor(attempt.delay) || isStuck(attempt))) {
                strand(attempt);
            }
        }
    }

    private void strand(Attempt attempt) {
        Request request = attempt.request;
        if (request.strandedOn == null) {
            request.strandedOn = engine.router.health(attempt.call, attempt.connection);
            request.strandedOn.onStranded(request.sentAt);
            engine.bounds.onStranded();
        }
    }

    /** A late call's hedge was needless if the attempt before it was answered too, or if the reply is large. */
    private void learn(Attempt attempt) {
        Request request = attempt.request;
        HedgeDelay delay = delays.of(attempt.call);
        long latency = request.endedAt - request.sentAt;
        long bytes = (long) request.size + request.replySize;
        boolean isLarge = request.replySize > Wire.BODY_SIZE_MAX;
        boolean wasNeedless = attempt.isHedge
                ? isLarge || attempt.earlier != null && attempt.earlier.acknowledgement != null
                : attempt.wasHedged;
        if (wasNeedless && latency >= attempt.firstDelay) {
            delay.onNeedlessHedge(attempt.firstDelay, latency, bytes);
        }
        delay.add(latency, bytes, attempt.isHedge && !wasNeedless);
    }
}
