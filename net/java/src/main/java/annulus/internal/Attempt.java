package annulus.internal;

/** One attempt of a call, from its routing to its reply. The attempts of a batch's entries share a {@link Request}. */
final class Attempt {
    final Call<?> call;
    /** Null while the attempt waits for a connection. */
    final Connection connection;
    final long routedAt;
    /** Whether an earlier local replica was passed over. */
    boolean isDetour;
    /** The hedge delay, or 0 before any node has offered hedging. */
    long delay;
    /** The same before its doubling. */
    long firstDelay;
    /** Whether it was sent while an earlier attempt was unanswered, and the reverse. */
    boolean isHedge;
    boolean wasHedged;

    /** The queue in which the attempt waits, or null, and its neighbours there. */
    Shares.Share share;
    Attempt older;
    Attempt newer;

    /** Null until the attempt is sent. */
    Request request;
    Attempt nextInRequest;
    /** The call's previous attempt that was sent and not refused. */
    Attempt earlier;
    /** Whether the call awaits the reply. */
    boolean isUnanswered;
    boolean isRepeated;
    /** The highest timestamp that this write may receive, or 0 for no limit. */
    long cap;
    /** The OK of a capped write. It ends the call once all later attempts are refused. */
    Object acknowledgement;

    Attempt(Call<?> call, Connection connection, long routedAt) {
        this.call = call;
        this.connection = connection;
        this.routedAt = routedAt;
    }

    /** Returns false if the call has moved or ended since this attempt entered its queue. */
    boolean isQueued() {
        return call.queued == this;
    }

    void onSent(Request carrier) {
        Attempt awaited = call.lastUnanswered();
        if (awaited != null) {
            awaited.wasHedged = true;
            isHedge = true;
        }
        if (call.waiter != null && connection.hello.has(Hello.COORDINATION)) {
            call.waiter.connection = connection;
        }
        request = carrier;
        isUnanswered = true;
        earlier = call.latest;
        call.latest = this;
        call.queued = null;
        call.body = null;
        call.attempts++;
        call.sentCount++;
    }
}
