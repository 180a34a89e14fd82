package annulus;

import annulus.FeedOptions.Flag;
import annulus.internal.Binding;
import annulus.internal.Loop;
import annulus.internal.Scope;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;

/**
 * Reads all lanes of a feed concurrently (rule 43). A lane advances only when the application takes its page, so each
 * lane buffers at most one page, and no cursor precedes its records. Futures complete outside the lock.
 */
final class FeedReader implements FeedSource {
    /** How long a feed that ends repeats a failed request. */
    static final long PATIENCE = 30 * Loop.SECOND;

    private static final int BUFFER_SIZE = 32 << 20;
    /** Bounds the memory that replies with unserved ranges can claim. */
    private static final int LANES_MAX = 1 << 16;

    /** Tests shorten it. */
    long patience = PATIENCE;

    private final Namespace namespace;
    private final FeedOptions options;
    private final List<Lane> lanes = new ArrayList<>();
    private final Set<ChangesCall> running = new HashSet<>();
    /** The calls that are no longer needed, and must be cancelled outside the lock. */
    private final List<ChangesCall> obsolete = new ArrayList<>();
    private final ArrayDeque<Arrival> arrivals = new ArrayDeque<>();
    private CompletableFuture<FeedPage> waiter;
    private Binding binding;
    private long present;
    /** The nodes that {@link #present} may not cover. */
    private final Set<Integer> leftOut = new HashSet<>();
    /** A request has failed. {@code present} needs every node, so all lanes then deliver one pass of records first. */
    private boolean defersPresent;
    private boolean avoidsExceptions;
    private boolean hasEnded;

    private record Arrival(ChangesCall call, Lane.Reply reply, Throwable error) { }

    FeedReader(Namespace namespace, FeedOptions options) {
        this.namespace = namespace;
        this.options = options;
        Watermark since = options.since == null ? Watermark.ZERO : options.since.watermark;
        boolean keepsExceptions = options.has(Flag.ALLOWS_MISSING_NODES) || options.has(Flag.PREFERS_EXCEPTIONS)
                || namespace.mode() == NamespaceMode.LINEARIZABLE;
        lanes.add(new Lane(keepsExceptions ? since : since.with(MissingNodes.NONE),
                options.has(Flag.ENDS_WHEN_CAUGHT_UP)));
    }

    /** Returns the namespace that has replied, or null before the first page. */
    synchronized Binding binding() {
        return binding;
    }

    /** Returns why a lane is repeating its request, unless none is. */
    synchronized Optional<NotStartedException> failure() {
        return lanes.stream().map(lane -> lane.failure).filter(Objects::nonNull).findAny();
    }

    @Override
    public synchronized boolean hasEnded() {
        return hasEnded;
    }

    @Override
    public CompletableFuture<FeedPage> fetch() {
        CompletableFuture<FeedPage> page = new CompletableFuture<>();
        synchronized (this) {
            waiter = page;
        }
        proceed(true);
        return page;
    }

    @Override
    public void close() {
        synchronized (this) {
            hasEnded = true;
        }
        proceed(false);
    }

    /** Requests pages for the idle lanes, and passes an arrival to the waiter. */
    private void proceed(boolean mayRequest) {
        List<ChangesCall> started = mayRequest ? newCalls() : List.of();
        Runnable handover = takeArrival();
        for (ChangesCall call : started) {
            Futures.onEnd(call.future, (reply, error) -> onArrival(new Arrival(call, reply, error)));
            namespace.engine.submit(call);
        }
        takeObsoleteCalls().forEach(call -> call.future.cancel(false));
        handover.run();
    }

    private synchronized List<ChangesCall> newCalls() {
        List<ChangesCall> calls = new ArrayList<>();
        if (!options.has(Flag.ENDS_WHEN_CAUGHT_UP)) {
            interruptForMerges();
        }
        for (int i = 0; i < lanes.size() && !hasEnded; i++) {
            Lane lane = lanes.get(i);
            if (lane.isBusy) {
                continue;
            }
            for (int j = lanes.size() - 1; j > i; j--) {
                if (!lanes.get(j).isBusy && lane.canMerge(lanes.get(j))) {
                    lane.merge(lanes.remove(j));
                }
            }
            // A lane that can merge with a busy one waits for that lane's reply.
            if (lanes.stream().noneMatch(other -> other.isBusy && lane.canMerge(other))) {
                calls.add(newCall(lane));
            }
        }
        running.addAll(calls);
        return calls;
    }

    private ChangesCall newCall(Lane lane) {
        int pageSize = Math.max(16 << 10, Math.min(1 << 20, BUFFER_SIZE / lanes.size()));
        ChangesCall call = new ChangesCall(namespace, options, lane, pageSize);
        call.mayDeferPresent = lane.needsPresent && lanes.stream().anyMatch(other -> !other.hasEndedPass);
        call.avoidsExceptions = avoidsExceptions;
        lane.defersPresent = defersPresent && call.mayDeferPresent;
        call.pin(binding);
        call.delay(lane.failingSince < 0 ? 0 : call.feedPause());
        if (options.has(Flag.RUNS_IN_BACKGROUND)) {
            call.completeIn(Scope.BACKGROUND);
        }
        lane.isBusy = true;
        lane.call = call;
        return call;
    }

    /** A node can hold a request for 1 s, which would delay the changes of an idle lane that waits to merge with it. */
    private void interruptForMerges() {
        for (Lane idle : lanes.stream().filter(lane -> !lane.isBusy).toList()) {
            for (int i = lanes.size() - 1; i >= 0; i--) {
                Lane busy = lanes.get(i);
                if (busy.isBusy && idle.canMerge(busy) && running.remove(busy.call)) {
                    obsolete.add(busy.call);
                    idle.merge(lanes.remove(i));
                }
            }
        }
    }

    private synchronized List<ChangesCall> takeObsoleteCalls() {
        if (hasEnded) {
            obsolete.addAll(running);
            running.clear();
            arrivals.clear();
        }
        List<ChangesCall> calls = List.copyOf(obsolete);
        obsolete.clear();
        return calls;
    }

    private void onArrival(Arrival arrival) {
        Lane lane = arrival.call.lane;
        boolean repeats = false;
        synchronized (this) {
            if (!running.remove(arrival.call)) {
                return;
            }
            defersPresent |= lane.defersPresent || arrival.error != null;
            if (arrival.error instanceof NotStartedException error) {
                lane.position = ChangesCall.keepsPosition(error.status()) ? lane.position : Lane.Position.ZERO;
                lane.failingSince = lane.failingSince < 0 ? arrival.call.startedAt : lane.failingSince;
                lane.failure = error;
                repeats = (options.has(Flag.PERSISTS) || Loop.time() - lane.failingSince < patience)
                        && !namespace.engine.isClosed();
            } else if (arrival.error instanceof RefusedException error && error.status() == Status.UNSUPPORTED
                    && arrival.call.hasOptionalFlags()) {
                avoidsExceptions |= !arrival.call.lacksFeature();
                repeats = true;
            }
            if (repeats) {
                lane.isBusy = false;
            } else {
                arrivals.add(arrival);
            }
        }
        proceed(repeats);
    }

    /** Returns the action that completes the waiter, if there is a waiter and something has arrived. */
    private synchronized Runnable takeArrival() {
        CompletableFuture<FeedPage> page = waiter;
        if (page == null || arrivals.isEmpty() && !hasEnded) {
            return () -> { };
        }
        waiter = null;
        if (hasEnded) {
            return () -> page.completeExceptionally(new NotStartedException(Status.NONE, "the feed is closed"));
        }
        Arrival arrival = arrivals.remove();
        Throwable error = lanes.size() <= LANES_MAX ? arrival.error
                : new RefusedException(Status.NONE, "the servers have divided the feed into too many parts");
        if (error != null) {
            arrival.call.lane.isBusy = false;
            arrival.call.lane.failingSince = -1;
            return () -> page.completeExceptionally(error);
        }
        FeedPage result = advance(arrival.call, arrival.reply);
        return () -> page.complete(result);
    }

    private FeedPage advance(ChangesCall call, Lane.Reply reply) {
        binding = call.binding();
        if (call.lane.needsPresent && !call.lane.defersPresent) {
            leftOut.addAll(reply.watermark().missing().ids());
        }
        lanes.remove(call.lane);
        lanes.addAll(call.lane.advance(reply));
        present = Long.compareUnsigned(reply.present(), present) > 0 ? reply.present() : present;
        Watermark lowest = lanes.stream().map(lane -> lane.since).reduce(Watermark::min).orElseThrow();
        boolean isValid = lowest.timestamp() != 0;
        hasEnded = options.has(Flag.ENDS_WHEN_CAUGHT_UP) && isValid && lanes.stream()
                .allMatch(lane -> !lane.needsPresent && Long.compareUnsigned(lane.since.reach(), present) >= 0);
        lowest = lowest.with(MissingNodes.of(lowest.reach(), lowest.missing().ids(), leftOut));
        List<Change> changes = reply.page().rows().stream().map(row -> new Change(row.key(), row.value().version(),
                row.kind() == Replies.VALUE ? Optional.of(row.value()) : Optional.empty())).toList();
        return new FeedPage(changes, isValid ? Optional.of(new Cursor(lowest, options.prefix)) : Optional.empty());
    }
}
