package annulus;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import org.junit.jupiter.api.Test;

/** Feeds, scans and ranges deliver each page once, however a wait for it ends. */
class PageHandoverTest {
    private final CompletableFuture<String> last = new CompletableFuture<>();
    private final PageHandover<String> handover = new PageHandover<>(new PageSource<>() {
        @Override
        public CompletableFuture<String> fetch() {
            assertFalse(last.isDone());
            return last;
        }

        @Override
        public boolean hasEnded() {
            return last.isDone();
        }
    });
    private final CompletableFuture<String> waiting = handover.next();

    @Test
    void pageAfterACancellationIsKept() {
        waiting.cancel(false);
        last.complete("page");
        assertPageIsLeft();
    }

    @Test
    void pageBetweenAnInterruptAndItsCancellationIsKept() {
        Thread.currentThread().interrupt();
        assertThrows(InterruptedException.class, waiting::get);
        last.complete("page");
        waiting.cancel(false);
        assertPageIsLeft();
    }

    @Test
    void pageBetweenATimeoutAndItsCancellationIsKept() {
        timeOutBeforeThePage();
        assertTrue(waiting.cancel(true));
        assertPageIsLeft();
    }

    @Test
    void pageThatWasReadIsNotRepeated() {
        timeOutBeforeThePage();
        assertEquals("page", waiting.join());
        assertFalse(waiting.cancel(true) || handover.hasMore());
    }

    @Test
    void pageThatReachedACallbackIsNotRepeated() {
        waiting.thenAccept(page -> { });
        timeOutBeforeThePage();
        assertFalse(waiting.cancel(true) || handover.hasMore());
    }

    private void timeOutBeforeThePage() {
        assertThrows(TimeoutException.class, () -> waiting.get(0, TimeUnit.SECONDS));
        last.complete("page");
    }

    private void assertPageIsLeft() {
        assertTrue(handover.hasMore());
        assertEquals("page", handover.next().join());
        assertFalse(handover.hasMore());
    }
}
