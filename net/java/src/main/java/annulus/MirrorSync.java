package annulus;

import annulus.FeedOptions.Flag;
import annulus.internal.Binding;
import annulus.internal.Engine;
import annulus.internal.Loop;
import annulus.internal.Scope;
import java.util.HashMap;
import java.util.Map;
import java.util.Optional;

/**
 * Keeps a mirror current: reads a copy until it has caught up, follows the feed from there, and begins a new copy when
 * the cursor is refused. The mirror receives only complete copies. The steps run one at a time, and never run code of
 * the application.
 */
final class MirrorSync {
    private static final long RESTART_PAUSE = 200 * Loop.MS;
    /** How long the mirror waits for a dropped namespace to be created again. */
    private static final long DROP_WAIT = 5 * Loop.SECOND;

    private final Mirror mirror;
    private final Namespace namespace;
    private final Engine engine;
    private final FeedOptions options;
    /** Its result is done once the mirror has ended. */
    private final Sequence<Void> sequence;
    private volatile TrackedReader reader;
    /** Why the copy in progress became necessary, or null. */
    private volatile AnnulusException restartCause;
    private ExpiryTracker tracker;
    /** The copy in progress, or null while the mirror follows the feed. */
    private Map<Key, Value> copy;
    private long dropWaitEnd;
    private long coveredTimestamp;
    /** When the mirror was last known to be current, by the clock that includes suspensions. */
    private volatile long currentAt;

    MirrorSync(Mirror mirror, Namespace namespace, FeedOptions options) {
        this.mirror = mirror;
        this.namespace = namespace;
        this.options = options.with(Flag.RUNS_IN_BACKGROUND);
        engine = namespace.engine;
        sequence = new Sequence<>(engine, Scope.BACKGROUND);
        currentAt = engine.clock.now();
    }

    void start() {
        Futures.onEnd(sequence.result, (nothing, error) -> {
            reader.close();
            if (error != null) {
                mirror.onFinalError(error);
            }
        });
        beginCopy();
    }

    void stop() {
        sequence.result.complete(null);
    }

    long staleness() {
        long since = currentAt;
        return engine.clock.now() - since;
    }

    Optional<AnnulusException> failure() {
        return reader.failure().or(() -> Optional.ofNullable(restartCause));
    }

    private void beginCopy() {
        copy = new HashMap<>();
        tracker = new ExpiryTracker(ExpiryTracker.Purpose.MIRROR);
        read(options.with(Flag.ENDS_WHEN_CAUGHT_UP));
    }

    private void read(FeedOptions how) {
        reader = new TrackedReader(namespace, how, tracker);
        if (sequence.result.isDone()) {
            reader.close();
        }
        fetch();
    }

    /** Each step is a task of its own, because a series of pages that have arrived would overflow the stack. */
    private void fetch() {
        Futures.onEnd(reader.fetch(), (page, error) -> engine.execute(Scope.BACKGROUND,
                () -> Futures.run(sequence.result, () -> onArrival(page, error))));
    }

    private void onArrival(FeedPage page, Throwable error) {
        if (sequence.result.isDone()) {
            return;
        }
        if (error instanceof RefusedException refusal && needsNewCopy(refusal)) {
            restartCause = refusal;
            reader.close();
            sequence.pause(RESTART_PAUSE, this::beginCopy);
        } else if (error != null) {
            sequence.fail(error);
        } else if (copy == null) {
            mirror.apply(page);
            page.cursor().ifPresent(this::noteProgress);
            fetch();
        } else {
            page.changes().forEach(change -> MirrorStore.apply(change, copy));
            if (reader.hasEnded()) {
                page.cursor().ifPresent(this::follow);
            } else {
                fetch();
            }
        }
    }

    private void follow(Cursor cursor) {
        coveredTimestamp = 0;
        restartCause = null;
        noteProgress(cursor);
        mirror.replace(copy, Value.toInstant(Watermark.toMicros(cursor.watermark.reach()) / 1000));
        copy = null;
        read(options.since(cursor).with(Flag.PREFERS_EXCEPTIONS));
    }

    private boolean needsNewCopy(RefusedException refusal) {
        Binding binding = reader.binding();
        if (refusal.status() == Status.NO_NAMESPACE) {
            dropWaitEnd = binding != null ? Loop.time() + DROP_WAIT : dropWaitEnd;
            return Loop.time() < dropWaitEnd;
        }
        return refusal.status().name().startsWith("CURSOR_") || binding != null && namespace.entry.hasReplaced(binding);
    }

    /** The reach leaves out acknowledged writes of missing nodes, unless a majority has confirmed it. */
    private void noteProgress(Cursor cursor) {
        boolean usesReach = options.has(Flag.ALLOWS_MISSING_NODES)
                || namespace.mode() == NamespaceMode.LINEARIZABLE && engine.offersCoordination();
        long timestamp = usesReach ? cursor.watermark.reach() : cursor.timestamp();
        if (Long.compareUnsigned(timestamp, coveredTimestamp) > 0) {
            coveredTimestamp = timestamp;
            long ageUs = Math.max(0, engine.serverTimeUs() - Watermark.toMicros(timestamp));
            currentAt = engine.clock.now() - 1000 * ageUs;
        }
    }
}
