package annulus.conformance;

import annulus.Key;
import annulus.Namespace;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Stream;

/** The command {@code load}. Each caller is a chain of asynchronous gets. */
record Load(Namespace namespace, int callers, long count, int keyCount) {
    /** Returns how many gets found a value. */
    long run() {
        List<CompletableFuture<Long>> results = Stream.generate(CompletableFuture<Long>::new).limit(callers).toList();
        for (int caller = 0; caller < callers; caller++) {
            get(caller, 0, results.get(caller));
        }
        return results.stream().mapToLong(CompletableFuture::join).sum();
    }

    private void get(long number, long found, CompletableFuture<Long> result) {
        if (number >= count) {
            result.complete(found);
            return;
        }
        namespace.getAsync(Key.of("key" + number % keyCount)).whenComplete((value, error) -> {
            if (error == null) {
                get(number + callers, value.isPresent() ? found + 1 : found, result);
            } else {
                result.completeExceptionally(error);
            }
        });
    }
}
