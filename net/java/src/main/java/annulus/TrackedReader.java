package annulus;

import annulus.ExpiryTracker.Tracked;
import annulus.FeedOptions.Flag;
import annulus.internal.Alarm;
import annulus.internal.Binding;
import annulus.internal.Call;
import annulus.internal.Loop;
import annulus.internal.Scope;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * Passes a feed through an {@link ExpiryTracker}, and reads the due keys. One page and one batch of reads run
 * concurrently, so neither delays the other. Their results reach the tracker only while a fetch waits, so the tracker
 * is never ahead of the consumer. Calls start, and futures complete, outside the lock.
 */
final class TrackedReader implements FeedSource {
    private static final int READS_MAX = 1000;
    private static final long RETRY_PAUSE = 100 * Loop.MS;
    /** How long a survey that has read all keys waits for its cursor to reach that of the application. */
    private static final long SURVEY_WAIT_MAX = 3 * Loop.SECOND;

    private final Namespace namespace;
    private final FeedOptions options;
    private final ExpiryTracker tracker;
    private final FeedReader reader;
    /** Reads the full copy that precedes {@link #reader}, or is null. */
    private FeedReader survey;
    private long surveyEndsAt = Long.MAX_VALUE;
    private CompletableFuture<FeedPage> waiter;
    private Optional<Cursor> cursor = Optional.empty();

    private boolean isFetching;
    private Arrival arrival;
    /** Whether the consumer has taken the reader's last page. */
    private boolean isCaughtUp;
    private boolean isPausing;

    /** The reads in progress, or those whose results wait for a fetch. */
    private List<Read> reads = List.of();
    private boolean areReadsDone;
    /** Reads begin only after a reply, so that an outage causes none. */
    private boolean mayRead;
    private Throwable readFailure;
    private long readsFailingSince;

    private boolean isClosed;
    private boolean hasEnded;

    private record Arrival(FeedPage page, Throwable error) { }

    private record Read(Tracked tracked, Call<Version> call) { }

    /** The tracker must know all keys up to the cursor of the options. */
    TrackedReader(Namespace namespace, FeedOptions options, ExpiryTracker tracker) {
        this.namespace = namespace.withoutExtras();
        this.options = options;
        this.tracker = tracker;
        reader = new FeedReader(namespace, options);
    }

    static TrackedReader forFeed(Namespace namespace, FeedOptions options) {
        TrackedReader tracked = new TrackedReader(namespace, options, new ExpiryTracker(ExpiryTracker.Purpose.FEED));
        if (options.since != null) {
            // The survey need not catch up, which would require every node.
            tracked.survey = new FeedReader(namespace, options.fromStart().without(Flag.ENDS_WHEN_CAUGHT_UP));
        }
        return tracked;
    }

    Binding binding() {
        return reader.binding();
    }

    /** Returns why a page or a read is being repeated, unless none is. */
    synchronized Optional<AnnulusException> failure() {
        return reader.failure().map(AnnulusException.class::cast)
                .or(() -> readFailure instanceof AnnulusException error ? Optional.of(error) : Optional.empty());
    }

    @Override
    public synchronized boolean hasEnded() {
        return hasEnded || isClosed;
    }

    @Override
    public CompletableFuture<FeedPage> fetch() {
        CompletableFuture<FeedPage> page = new CompletableFuture<>();
        proceedAfter(() -> waiter = page);
        return page;
    }

    @Override
    public void close() {
        FeedReader surveying;
        List<Read> running;
        synchronized (this) {
            isClosed = true;
            surveying = survey;
            running = reads;
        }
        if (surveying != null) {
            surveying.close();
        }
        reader.close();
        running.forEach(read -> read.call.future.cancel(false));
        proceedAfter(() -> { });
    }

    /** Changes the state under the lock, and then serves the waiter if there is one. */
    private void proceedAfter(Runnable change) {
        List<Runnable> actions = new ArrayList<>();
        synchronized (this) {
            change.run();
            if (waiter != null) {
                serve(actions);
            }
        }
        actions.forEach(Runnable::run);
    }

    private void serve(List<Runnable> actions) {
        if (isClosed || arrival != null && arrival.error != null) {
            fail(isClosed ? new NotStartedException(Status.NONE, "the feed is closed") : arrival.error, actions);
            arrival = null;
            return;
        }
        TrackedChanges changes = new TrackedChanges();
        boolean hasPage = arrival != null;
        if (hasPage) {
            takePage(changes, actions);
        }
        if (areReadsDone) {
            takeReads(changes);
        }
        hasEnded = isCaughtUp && reads.isEmpty() && !tracker.hasUnchecked();
        boolean isDelivering = hasPage || hasEnded || !changes.isEmpty();
        if (!isDelivering && isCaughtUp && reads.isEmpty() && givesUp()) {
            fail(readFailure, actions);
            readFailure = null;
            return;
        }
        if (!hasEnded && reads.isEmpty() && (mayRead || isCaughtUp)) {
            startReads(actions);
        }
        if (isDelivering) {
            CompletableFuture<FeedPage> target = waiter;
            FeedPage page = new FeedPage(changes, cursor);
            waiter = null;
            actions.add(() -> target.complete(page));
        } else if (!isCaughtUp) {
            startFetch(actions);
        } else if (reads.isEmpty()) {
            startPause(actions);
        }
    }

    private void fail(Throwable error, List<Runnable> actions) {
        CompletableFuture<FeedPage> target = waiter;
        waiter = null;
        actions.add(() -> target.completeExceptionally(error));
    }

    /** Returns whether a feed that has caught up fails, instead of reading its due keys again. */
    private boolean givesUp() {
        return readFailure != null && (readFailure instanceof RefusedException || namespace.engine.isClosed()
                || !options.has(Flag.PERSISTS) && Loop.time() - readsFailingSince >= FeedReader.PATIENCE);
    }

    private void startFetch(List<Runnable> actions) {
        if (!isFetching) {
            isFetching = true;
            FeedReader source = survey != null ? survey : reader;
            actions.add(() -> Futures.onEnd(source.fetch(), (page, error) -> proceedAfter(() -> {
                isFetching = false;
                arrival = new Arrival(page, error);
            })));
        }
    }

    private void takePage(TrackedChanges output, List<Runnable> actions) {
        FeedPage page = arrival.page;
        arrival = null;
        if (survey != null) {
            page.changes().forEach(change -> tracker.survey(change, output));
            if (page.cursor().filter(this::endsSurvey).isPresent()) {
                actions.add(survey::close);
                survey = null;
            }
            return;
        }
        page.changes().forEach(change -> tracker.apply(change, output));
        cursor = page.cursor();
        cursor.ifPresent(tracker::advance);
        mayRead = true;
        isCaughtUp = reader.hasEnded();
    }

    /** A lagging replica's copy can lack a key that the application has. A foreign cursor may never be reached. */
    private boolean endsSurvey(Cursor reached) {
        surveyEndsAt = Math.min(surveyEndsAt, Loop.time() + SURVEY_WAIT_MAX);
        return Long.compareUnsigned(reached.watermark.reach(), options.since.watermark.reach()) >= 0
                || Loop.time() >= surveyEndsAt;
    }

    private void startReads(List<Runnable> actions) {
        long now = Loop.time();
        reads = tracker.takeDue(now, READS_MAX).stream().map(tracked -> new Read(tracked, newRead(tracked.key, now)))
                .toList();
        mayRead = false;
        if (reads.isEmpty()) {
            readFailure = tracker.hasUnchecked() ? readFailure : null;
            return;
        }
        List<Call<Version>> calls = reads.stream().map(Read::call).toList();
        AtomicInteger missing = new AtomicInteger(calls.size());
        actions.add(() -> {
            calls.forEach(call -> Futures.onEnd(call.future, (version, error) -> {
                if (missing.decrementAndGet() == 0) {
                    proceedAfter(() -> areReadsDone = true);
                }
            }));
            namespace.engine.submitBatch(calls);
        });
    }

    private Call<Version> newRead(Key key, long now) {
        Call<Version> call = new KeyCall<>(namespace, Operation.read(key), KeyCall.TO_VERSION, namespace.timeout, now);
        call.pin(reader.binding());
        return inScope(call);
    }

    private void takeReads(TrackedChanges output) {
        long now = Loop.time();
        Throwable earlier = readFailure;
        readFailure = null;
        for (Read read : reads) {
            Futures.onEnd(read.call.future, (version, error) -> {
                if (error == null) {
                    tracker.onRead(read.tracked, version, now, output);
                } else {
                    tracker.onReadFailed(read.tracked, now);
                    readFailure = error;
                }
            });
        }
        readsFailingSince = earlier == null ? now : readsFailingSince;
        mayRead |= readFailure == null;
        reads = List.of();
        areReadsDone = false;
    }

    /** After the last page, no reply wakes the reader for its failed reads. */
    private void startPause(List<Runnable> actions) {
        if (!isPausing) {
            isPausing = true;
            Call<Void> alarm = inScope(new Alarm(RETRY_PAUSE));
            actions.add(() -> Futures.onEnd(namespace.engine.submit(alarm), (nothing, error) -> proceedAfter(() -> {
                isPausing = false;
                arrival = error == null ? null : new Arrival(null, error);
            })));
        }
    }

    private <T> Call<T> inScope(Call<T> call) {
        if (options.has(Flag.RUNS_IN_BACKGROUND)) {
            call.completeIn(Scope.BACKGROUND);
        }
        return call;
    }
}
