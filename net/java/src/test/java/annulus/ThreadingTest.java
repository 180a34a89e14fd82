package annulus;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import annulus.internal.MockServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.nio.channels.SocketChannel;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Supplier;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Callbacks, cancellation, interruption and closing, against a mock server. */
@Timeout(value = 60, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class ThreadingTest {
    private static final Key KEY = Key.of("key");
    private static final Key HELD = Key.of("held");
    private static final byte[] VALUE = {1};
    private static final Duration LONG = Duration.ofMinutes(5);

    private Set<Thread> earlierThreads;
    private MockServer server;
    private Client client;
    private Namespace namespace;

    @BeforeEach
    void connect() throws IOException {
        earlierThreads = clientThreads();
        server = new MockServer();
        client = Client.builder(server.address()).timeout(LONG).connectTimeout(LONG).connect();
        namespace = client.namespace("default");
    }

    @AfterEach
    void closeLeavesNoThread() throws IOException {
        client.close();
        server.close();
        assertTrue(earlierThreads.containsAll(clientThreads()));
    }

    @Test
    void connectEndsAtItsTimeoutIfConnectionsAreRefused() throws IOException {
        try (SocketChannel notListening = SocketChannel.open().bind(new InetSocketAddress("127.0.0.1", 0))) {
            Client.Builder builder = Client.builder("127.0.0.1:" + notListening.socket().getLocalPort());
            long start = System.nanoTime();
            assertThrows(NotStartedException.class, builder.connectTimeout(Duration.ofMillis(50))::connect);
            assertTrue(System.nanoTime() - start < Duration.ofSeconds(5).toNanos(), "the default timeout was used");
        }
    }

    @Test
    void blockedCallbacksDelayNoOtherCall() throws InterruptedException {
        int count = 50;
        CountDownLatch blocked = new CountDownLatch(count);
        Semaphore release = new Semaphore(0);
        for (int i = 0; i < count; i++) {
            runOnClientThread(() -> {
                blocked.countDown();
                release.acquireUninterruptibly();
            });
        }
        blocked.await();
        assertTrue(namespace.get(KEY).isPresent());
        assertThrows(NotStartedException.class, () -> namespace.withTimeout(Duration.ofMillis(20)).get(HELD));
        release.release(count);
    }

    @Test
    void thousandsOfBlockedCallbacksShareFewThreadsAndCanWaitForCalls() {
        reconnectWithoutGrowth();
        CompletableFuture<byte[]> start = new CompletableFuture<>();
        CompletableFuture<CompletableFuture<?>> foreign = new CompletableFuture<>();
        namespace.updateAsync(KEY, entry -> start.join());
        List<CompletableFuture<Void>> calls = Stream.generate(() -> namespace.getAsync(KEY).thenRun(() -> {
            foreign.join().join();
            CompletableFuture.allOf(namespace.getAsync(KEY).thenCompose(value -> namespace.getAsync(KEY))).join();
        })).limit(2000).toList();
        start.complete(VALUE);
        namespace.update(KEY, entry -> namespace.get(KEY).orElseThrow());
        foreign.complete(namespace.getAsync(KEY).thenApply(value -> value));
        calls.forEach(CompletableFuture::join);
        assertTrue(clientThreads().size() - earlierThreads.size() < 400);
    }

    @Test
    void thousandsOfCallbacksCanWaitForCompositesOfOtherCalls() throws InterruptedException {
        reconnectWithoutGrowth();
        CompletableFuture<byte[]> start = new CompletableFuture<>();
        CompletableFuture<CompletableFuture<?>> composite = new CompletableFuture<>();
        CountDownLatch blocked = new CountDownLatch(128);
        Runnable await = () -> {
            blocked.countDown();
            composite.join().join();
        };
        namespace.updateAsync(KEY, entry -> start.join());
        List<CompletableFuture<?>> reads = new ArrayList<>();
        List<CompletableFuture<?>> callbacks = new ArrayList<>();
        for (int i = 0; i < 700; i++) {
            reads.add(namespace.getAsync(KEY));
            callbacks.add(reads.get(i).thenRun(await));
            callbacks.add(namespace.executeAsync(new Batch().put(KEY, VALUE)).thenRun(await));
        }
        start.complete(VALUE);
        blocked.await();
        composite.complete(CompletableFuture.allOf(
                CompletableFuture.allOf(reads.toArray(CompletableFuture<?>[]::new)),
                CompletableFuture.anyOf(namespace.getAsync(KEY).thenCompose(value -> namespace.getAsync(KEY))),
                namespace.getAsync(KEY).thenCombine(namespace.getAsync(KEY), (first, second) -> first),
                namespace.executeAsync(new Batch().put(KEY, VALUE)).thenApply(List::size),
                namespace.updateAsync(KEY, entry -> VALUE)));
        callbacks.forEach(CompletableFuture::join);
        assertTrue(clientThreads().size() - earlierThreads.size() < 400);
    }

    @Test
    void callbacksAboveTheLimitCanWaitForEachOther() {
        meetInCallbacks(() -> namespace.getAsync(KEY));
    }

    @Test
    void callbacksOfCompositesCanWaitForEachOther() {
        meetInCallbacks(() -> CompletableFuture.allOf(namespace.getAsync(KEY)));
    }

    @Test
    void nestedCallbacksCanWaitForEachOther() {
        inCallback(() -> meetInCallbacks(() -> namespace.getAsync(KEY)));
    }

    @Test
    void longChainsOfStagesDoNotOverflowTheStack() {
        CompletableFuture<byte[]> start = new CompletableFuture<>();
        CompletableFuture<Integer> first = namespace.updateAsync(KEY, entry -> start.join()).thenApply(value -> 1);
        CompletableFuture<Integer> sum = first;
        for (int i = 1; i < 50_000; i++) {
            sum = sum.thenCombine(first.thenApply(one -> one), Integer::sum);
        }
        start.complete(VALUE);
        assertEquals(50_000, sum.join());
    }

    /** The values are far larger than the test's heap. */
    @Test
    void endedCallsFreeTheirValues() {
        byte[] large = new byte[1 << 20];
        namespace.putAsync(HELD, VALUE);
        for (int i = 0; i < 600; i++) {
            namespace.putAsync(HELD, large).cancel(false);
            namespace.get(KEY);
        }
        assertEquals(600, client.metrics().notStarted());
    }

    @Test
    void unorderedCallsDoNotWaitForTheirKey() {
        namespace.updateAsync(KEY, entry -> namespace.unordered().getAsync(KEY).join().orElseThrow()).join();
    }

    @Test
    void callbackCanWaitForCalls() {
        assertTrue(inCallback(() -> namespace.get(KEY)).isPresent());
        assertTrue(inCallback(() -> namespace.getAsync(KEY).thenApply(value -> value).join()).isPresent());
        assertTrue(inCallback(() -> namespace.update(KEY, entry -> namespace.get(KEY).orElseThrow())).isPresent());
    }

    @Test
    void callbackCanInterruptItselfAndCloseTheClient() {
        inCallback(() -> {
            Thread.currentThread().interrupt();
            return null;
        });
        CompletableFuture<?> held = namespace.getAsync(HELD);
        assertInstanceOf(NotStartedException.class, inCallback(() -> {
            client.close();
            return errorOf(held);
        }));
    }

    @Test
    void closeCompletesEveryFuture() throws InterruptedException {
        CompletableFuture<?> sent = namespace.putAsync(HELD, VALUE);
        List<CompletableFuture<?>> unsent = List.of(namespace.putAsync(HELD, VALUE), namespace.getAsync(HELD),
                namespace.updateAsync(HELD, entry -> VALUE));
        CompletableFuture<List<Outcome>> batch = namespace.executeAsync(new Batch().put(HELD, VALUE));
        assertEquals("held", server.received.take());
        client.close();
        assertTrue(sent.isDone() && batch.isDone() && unsent.stream().allMatch(CompletableFuture::isDone));
        assertInstanceOf(MayBeAppliedException.class, errorOf(sent));
        unsent.forEach(call -> assertInstanceOf(NotStartedException.class, errorOf(call)));
        assertThrows(NotStartedException.class, batch.join().get(0)::written);
        assertThrows(NotStartedException.class, () -> namespace.put(KEY, VALUE));
        assertThrows(NotStartedException.class, namespace.scan()::nextPage);
        assertThrows(NotStartedException.class, namespace.feed(new FeedOptions())::nextPage);
    }

    @Test
    void interruptEndsABlockingCallAndStaysSet() {
        Thread caller = Thread.currentThread();
        CompletableFuture.runAsync(() -> {
            try {
                server.received.take();
            } catch (InterruptedException e) {
                throw new IllegalStateException(e);
            }
            caller.interrupt();
        });
        assertThrows(MayBeAppliedException.class, () -> namespace.put(HELD, VALUE));
        assertThrows(NotStartedException.class, () -> namespace.put(KEY, VALUE));
        assertTrue(Thread.interrupted());
        namespace.get(Key.of("next"));
        assertEquals(List.of("next"), List.copyOf(server.received));
    }

    @Test
    void cancelledCallsAreNotSent() {
        Semaphore release = new Semaphore(0);
        CompletableFuture<?> first = namespace.updateAsync(KEY, entry -> {
            release.acquireUninterruptibly();
            return VALUE;
        });
        namespace.putAsync(KEY, VALUE).cancel(false);
        namespace.executeAsync(new Batch().put(KEY, VALUE)).cancel(false);
        namespace.updateAsync(KEY, entry -> VALUE).cancel(false);
        release.release();
        namespace.get(KEY);
        assertFalse(first.isCompletedExceptionally());
        assertEquals(3, server.received.size());
    }

    @Test
    void updateReportsTheExceptionOfItsFunctionAndReleasesTheKey() {
        RuntimeException thrown = new ArithmeticException();
        assertEquals(thrown, errorOf(namespace.updateAsync(KEY, entry -> {
            throw thrown;
        })));
        assertEquals(thrown, assertThrows(ArithmeticException.class, () -> namespace.update(KEY, entry -> {
            throw thrown;
        })));
    }

    @Test
    void functionOfAnUpdateCanWaitForAnotherUpdate() {
        namespace.update(KEY, entry -> namespace.update(KEY, old -> VALUE).orElseThrow());
        namespace.update(KEY, entry -> namespace.updateAsync(KEY, old -> VALUE).join().orElseThrow());
        namespace.update(KEY, entry -> inCallback(() -> namespace.update(KEY, old -> VALUE)).orElseThrow());
    }

    @Test
    void updatesThatWriteNothingOverlap() {
        AtomicInteger runs = new AtomicInteger();
        AtomicInteger overlapMax = new AtomicInteger();
        // A round shows nothing if the updates end faster than this thread starts them.
        while (overlapMax.get() < 8) {
            Stream.generate(() -> namespace.unordered().updateAsync(KEY, entry -> {
                overlapMax.accumulateAndGet(server.received.size() - runs.incrementAndGet(), Math::max);
                throw new ArithmeticException();
            })).limit(200).toList().forEach(update -> assertInstanceOf(ArithmeticException.class, errorOf(update)));
        }
    }

    private void reconnectWithoutGrowth() {
        client.close();
        client = Client.builder(server.address()).timeout(LONG).connectTimeout(LONG).growCallbackThreads(false)
                .connect();
        namespace = client.namespace("default");
    }

    /** Blocks 300 callbacks until all have begun. Meanwhile, the callbacks of other calls keep returning. */
    private Void meetInCallbacks(Supplier<CompletableFuture<?>> readOfKey) {
        CompletableFuture<byte[]> start = new CompletableFuture<>();
        CompletableFuture<Void> met = new CompletableFuture<>();
        AtomicInteger missing = new AtomicInteger(300);
        namespace.updateAsync(KEY, entry -> start.join());
        List<CompletableFuture<Void>> callbacks = Stream.generate(() -> readOfKey.get().thenRun(() -> {
            if (missing.decrementAndGet() == 0) {
                met.complete(null);
            }
            met.join();
        })).limit(missing.get()).toList();
        start.complete(VALUE);
        while (!met.isDone()) {
            namespace.getAsync(Key.of("other")).thenApply(value -> value).join();
        }
        callbacks.forEach(CompletableFuture::join);
        return null;
    }

    private <T> T inCallback(Supplier<T> action) {
        CompletableFuture<T> result = new CompletableFuture<>();
        runOnClientThread(() -> result.completeAsync(action, Runnable::run));
        return result.join();
    }

    /** A callback runs on the registering thread if its future is already complete, so this tries until it is not. */
    private void runOnClientThread(Runnable action) {
        Thread caller = Thread.currentThread();
        boolean[] isRegistered = {false};
        namespace.getAsync(KEY).thenRun(() -> {
            if (Thread.currentThread() == caller && !isRegistered[0]) {
                runOnClientThread(action);
            } else {
                action.run();
            }
        });
        isRegistered[0] = true;
    }

    private static Throwable errorOf(CompletableFuture<?> future) {
        return future.handle((value, error) -> error).join();
    }

    private static Set<Thread> clientThreads() {
        return Thread.getAllStackTraces().keySet().stream().filter(thread -> thread.getName().startsWith("annulus-"))
                .collect(Collectors.toSet());
    }
}
