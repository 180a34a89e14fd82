package annulus;

import annulus.internal.Stage;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;

/** Deletes a range page by page (rule 42). */
final class RangeDelete {
    private final CompletableFuture<Long> result = new Stage<>();
    private final Namespace namespace;
    private final Scanner scanner;
    private volatile CompletableFuture<?> running;
    private volatile long deletedCount;

    RangeDelete(Namespace namespace, Range range) {
        this.namespace = namespace;
        scanner = new Scanner(namespace, Objects.requireNonNull(range, "range"), true);
        if (!range.hasBounds() && !range.allowsWholeGroup) {
            result.completeExceptionally(new RefusedException(Status.BAD_REQUEST, range.to == null
                    ? "the range has no bounds; to delete the whole group, use Range.allowWholeGroup()"
                    : "an empty upper bound selects no item; to delete the whole group, omit to() and use "
                            + "Range.allowWholeGroup()"));
        }
    }

    CompletableFuture<Long> start() {
        Futures.onEnd(result, (count, error) -> cancelIfEnded());
        list();
        return result;
    }

    long deletedCount() {
        return deletedCount;
    }

    private void list() {
        if (result.isDone() || scanner.hasEnded()) {
            result.complete(deletedCount);
            return;
        }
        Futures.then(scanner.fetch(), result, (entries, error) -> {
            if (error != null) {
                throw ((AnnulusException) error).afterDeleting(deletedCount);
            }
            if (!result.isDone()) {
                delete(entries);
            }
        });
    }

    private void delete(List<Entry> entries) {
        Batch batch = new Batch();
        entries.forEach(entry -> batch.delete(entry.key(), WriteOptions.NONE.context(entry.context())));
        CompletableFuture<List<Outcome>> deletes = namespace.execute(batch, scanner.binding());
        running = deletes;
        cancelIfEnded();
        deletes.thenAccept(outcomes -> Futures.run(result, () -> {
            List<AnnulusException> errors = outcomes.stream().flatMap(outcome -> outcome.error().stream()).toList();
            deletedCount += outcomes.size() - errors.size();
            if (!errors.isEmpty()) {
                throw errors.stream().filter(AnnulusException::mayBeApplied).findFirst().orElse(errors.get(0))
                        .afterDeleting(deletedCount);
            }
            list();
        }));
    }

    private void cancelIfEnded() {
        if (result.isDone() && running != null) {
            running.cancel(false);
        }
    }
}
