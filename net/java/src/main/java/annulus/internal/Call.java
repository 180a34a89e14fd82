package annulus.internal;

import annulus.AnnulusException;
import annulus.NotStartedException;
import annulus.Status;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;

/** One operation of the application, across all its attempts. A subclass encodes the request and decodes the reply. */
public abstract class Call<T> implements Loop.Task, Runnable {
    private static final int WATCH_DOUBLINGS_MAX = 5;

    public final CompletableFuture<T> future = new CallFuture<>(this);

    /** The namespace ID of the next attempt. */
    protected Binding binding;
    /** The idempotency key of the next attempt, or null. */
    protected IdempotencyKeys.Id idempotencyKey;
    /** Whether the next attempt needs an empty ONCE field, for its timestamp bounds. */
    protected boolean hasBounds;
    /** The features that a connection requires for this write to have an idempotency key. */
    protected int idempotencyFeatures = Hello.ONCE;
    /** Whether the call is refused once only another cluster responds. */
    protected boolean endsAtOtherCluster;
    /** The ID that the requests of this WATCH have, or null. */
    protected Waiter waiter;
    /** Whether this is the CANCEL of {@link #waiter}. */
    protected boolean isCancel;

    final int opcode;
    final Catalog.Entry namespace;
    final long timeout;
    final long deadline;
    Engine engine;
    Scope origin = Scope.current();
    Object key;
    Order order = Order.NONE;
    Thread caller;
    /** Whether the caller waits for the call, which may then overtake those of other threads. */
    boolean isBlocking;
    KeyOrder.Line heldLine;
    KeyOrder.Line awaitedLine;
    long delay;
    boolean isPinned;
    /** The name of the application's call if that requires a linearizable namespace, or null. */
    String exactCall;
    boolean isPartOfWatch;

    // The list of running calls.
    Call<?> previous;
    Call<?> next;
    boolean hasEnded;
    T result;
    AnnulusException error;

    // The call's entries in HedgeTimers and IdempotencyKeys.
    int timerIndex = -1;
    long timerAt;
    long timerSequence;
    int writerIndex = -1;
    Call<?> nextWriter;

    // The next attempt.
    boolean isBound;
    long token;
    int[] replicas = PartitionMap.NONE;
    boolean needsUntriedNode;
    Connection preferred;
    Node awaitedNode;
    long awaitedSince;
    byte[] body;
    Attempt queued;
    Retries.Batch batch;

    // What earlier attempts have found.
    Failure failure;
    /** The last attempt that was sent and not refused. A write may be applied unless this is null. */
    Attempt latest;
    /** The ends of the pauses that nodes have required: for any hedge, and for a hedge to a tried node. */
    long retryAt;
    long triedRetryAt;
    /** Whether a refusal has ended the hedging of the unanswered attempts. */
    boolean isRefused;
    boolean omitsIdempotencyKey;
    /** Whether a node has found a hedge too costly, so that the next one is an ordinary request. */
    boolean isHedgeRefused;
    boolean hasMovedAtOnce;
    boolean hasFailedOver;
    boolean hasSlowAttempt;
    List<Node> tried;
    Node unavailableNode;
    int attempts;
    int sentCount;
    int pastCaps;
    int retries;
    int freeRetries;
    int clockResends;
    int laggingNodes;
    int namespaceRetries;

    /** How a call is ordered among the calls on its key. */
    public enum Order {
        /** Begins at once. */
        NONE,
        /**
         * Waits for earlier calls, but only briefly for those of other threads. Later calls do not wait, because the
         * caller is blocked and starts none.
         */
        WAIT,
        /** Waits for earlier calls, and holds later calls back. */
        HOLD
    }

    /** The condition of a write. */
    public enum Condition { NONE, IF_ABSENT, IF_VERSION }

    /** The answer to a write whose condition was false. A lagging node has an older version than the expected one. */
    public record Conflict(AnnulusException error, boolean isLagging) { }

    /** The shard to which every other node forwards a request. */
    public record Source(int node, int shard) { }

    protected Call(int opcode, Catalog.Entry namespace, long timeout, long deadline) {
        this.opcode = opcode;
        this.namespace = namespace;
        this.timeout = timeout;
        this.deadline = deadline;
    }

    public final void orderBy(Object orderedKey, Order how) {
        key = orderedKey;
        order = how;
        caller = Thread.currentThread();
        isBlocking = how == Order.WAIT;
    }

    /** Marks an entry of a blocking batch that holds its key for the following entries. */
    public final void markBlocking() {
        isBlocking = true;
    }

    /** Selects the threads on which the future completes. */
    public final void completeIn(Scope scope) {
        origin = scope;
    }

    /** Delays the first attempt. */
    public final void delay(long nanoseconds) {
        delay = nanoseconds;
    }

    /** Keeps the call from following a namespace that is created again (rule 41). Null has no effect. */
    public final void pin(Binding pinned) {
        binding = pinned;
        isPinned = pinned != null;
    }

    public final void requireLinearizable(String callName) {
        exactCall = callName;
    }

    /** Makes the call retry without the budget, and continue the growing pauses of a watch (rule 54). */
    public final void joinWatch(int earlierFailures) {
        isPartOfWatch = true;
        retries = earlierFailures;
    }

    /** Returns the argument of {@link #joinWatch} for the call that follows this failed one. */
    public final int watchFailures() {
        return Math.min(retries + 1, WATCH_DOUBLINGS_MAX);
    }

    /** Returns a pause of a watch after the last failure. */
    public final long watchPause() {
        long bound = Math.min(Loop.SECOND, 50 * Loop.MS << Math.min(retries, WATCH_DOUBLINGS_MAX));
        return (failure == null ? 0 : failure.retryAfter()) + ThreadLocalRandom.current().nextLong(bound);
    }

    /** Returns the token by which the call is routed, or throws the reason to refuse the call. */
    protected abstract long token(long hashSeed);

    /** Returns the request body for a server, or throws the reason to refuse the call. */
    protected abstract byte[] encode(Hello server);

    /** Decodes a reply with a status from 0 to 2. It must change nothing, because a batch may be discarded. */
    protected abstract Object decode(int status, Reader reply);

    /** Converts what {@link #decode} returned, or throws the error of the call. */
    protected abstract T toResult(Object answer);

    protected Condition condition() {
        return Condition.NONE;
    }

    /** Returns the approximate size of the request, in bytes. */
    protected int size() {
        return 0;
    }

    /** Returns the consistency level as it is encoded. */
    protected int levelCode() {
        return 0;
    }

    protected boolean needsAllReplicas() {
        return false;
    }

    /** Returns the pause before a page of a feed is requested again. */
    protected long feedPause() {
        return 100 * Loop.MS;
    }

    /** Returns the shard that has issued the request's feed position, or null without a position. */
    protected Source source() {
        return null;
    }

    /** Removes the feed position from the request, so that another node can serve it. */
    protected void forgetSource() { }

    /** Called before each retry, with the status of the failed attempt. */
    protected void beforeRetry(Status status) { }

    /** Frees large arguments, because a request without a reply still refers to its call. */
    protected void onEnd() { }

    final boolean hasEffect() {
        return isWrite() || opcode == Wire.ADMIN;
    }

    /** Withdraws the attempt that waits to be sent, if there is one. */
    final void unqueue() {
        if (queued != null && queued.connection != null) {
            queued.connection.shares.remove(queued);
        }
        queued = null;
    }

    final boolean isWrite() {
        return opcode == Wire.PUT || opcode == Wire.DELETE;
    }

    final boolean isWatch() {
        return isPartOfWatch && opcode == Wire.CHANGES;
    }

    final boolean isRepeatable() {
        return !hasEffect() || idempotencyKey != null || isCapped();
    }

    final boolean isCapped() {
        return latest != null && latest.cap != 0;
    }

    /** Returns whether the latency of the request shows the health of a replica. */
    final boolean hasPromptReply() {
        return opcode >= Wire.GET && opcode <= Wire.SCAN;
    }

    final Attempt lastUnanswered() {
        Attempt attempt = latest;
        while (attempt != null && !attempt.isUnanswered) {
            attempt = attempt.earlier;
        }
        return attempt;
    }

    /** Returns whether an attempt is unanswered at the node, or queued for it. */
    final boolean awaits(Node node) {
        for (Attempt attempt = latest; attempt != null; attempt = attempt.earlier) {
            if (attempt.isUnanswered && attempt.connection.node == node) {
                return true;
            }
        }
        return queued != null && queued.connection != null && queued.connection.node == node;
    }

    /** Removes an attempt that has written nothing. */
    final void forget(Attempt refused) {
        if (latest == refused) {
            latest = refused.earlier;
        }
        for (Attempt attempt = latest; attempt != null; attempt = attempt.earlier) {
            if (attempt.earlier == refused) {
                attempt.earlier = refused.earlier;
            }
        }
    }

    /** Withdraws the queued attempt, and ignores the replies to the others, whose outcomes stay unknown. */
    final void stopWaiting() {
        for (Attempt attempt = latest; attempt != null; attempt = attempt.earlier) {
            attempt.isUnanswered = false;
        }
        unqueue();
        isRefused = false;
        engine.hedges.timers.cancel(this);
    }

    /** Removes all attempts, once none of them can change the outcome. */
    final void forgetAll() {
        stopWaiting();
        latest = null;
    }

    /** Returns whether only the contacted node checks the write's condition (rule 18). */
    final boolean hasLocalCondition() {
        return condition() != Condition.NONE && !binding.isLinearizable();
    }

    final boolean hasTried(Node node) {
        return tried != null && tried.contains(node);
    }

    @Override
    public final void start() {
        engine.activate();
        engine.dispatcher.start(this);
    }

    @Override
    public final void abort() {
        ((CallFuture<T>) future).detach();
        future.completeExceptionally(new NotStartedException(Status.NONE, "the client is closed"));
    }

    /** Completes the future. */
    @Override
    public final void run() {
        ((CallFuture<T>) future).detach();
        if (error == null) {
            future.complete(result);
        } else {
            future.completeExceptionally(error);
        }
    }
}
