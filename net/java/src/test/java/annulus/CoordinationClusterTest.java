package annulus;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.stream.IntStream;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.MethodOrderer;
import org.junit.jupiter.api.Order;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestMethodOrder;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.junit.jupiter.api.io.TempDir;

/** Mirrors, expiry and locks against three real nodes. */
@EnabledIfEnvironmentVariable(named = "ANNULUS_BIN", matches = ".+")
@TestMethodOrder(MethodOrderer.OrderAnnotation.class)
@Timeout(value = 120, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class CoordinationClusterTest {
    private static final Duration PATIENCE = Duration.ofSeconds(60);
    private static final WriteOptions BRIEF = new WriteOptions().ttl(Duration.ofMillis(300));
    private static final WriteOptions LASTING = new WriteOptions().ttl(Duration.ofHours(1));
    private static final LockOptions LASTING_LOCK = new LockOptions().ttl(Duration.ofHours(1));

    @TempDir
    static Path directory;
    private static Nodes nodes;
    private static Client client;
    private static Namespace exact;

    @BeforeAll
    static void start() throws Exception {
        nodes = new Nodes(directory);
        nodes.start();
        for (String namespace : List.of("exact", "plain --mode lww", "chat --items", "again")) {
            nodes.run("ns create " + namespace + " --changes 1h");
        }
        client = connect();
        exact = client.namespace("exact");
    }

    @AfterAll
    static void stop() {
        nodes.stop();
        if (client != null) {
            client.close();
        }
    }

    @Test
    void mirrorCopiesFollowsAndHidesRenewals() {
        Key key = Key.of("service/a");
        exact.put(key, bytes("1"), LASTING);
        exact.put(Key.of("service/expired"), bytes("1"), new WriteOptions().ttl(Duration.ofMillis(1)));
        exact.put(Key.of("unrelated"), bytes("1"));
        Mirror mirror = exact.mirror("service/");
        assertEquals(Set.of(key), mirror.snapshot().keySet());
        assertEquals(key, mirror.next().key());
        Version renewed = exact.put(key, bytes("1"), BRIEF).version();
        MirrorChange expiry = mirror.next();
        assertTrue(expiry.isExpired() && mirror.get(key).isEmpty(), expiry.toString());
        assertEquals(renewed, expiry.previous().orElseThrow().version());
        assertTrue(mirror.staleness().compareTo(PATIENCE) < 0 && mirror.error().isEmpty());
        mirror.close();
        assertFalse(mirror.iterator().hasNext());
    }

    @Test
    void mirrorOutlastsItsListenerWhichMayCloseIt() {
        Namespace chat = client.namespace("chat");
        chat.execute(new Batch().put(Key.of("room", "1"), bytes("")).put(Key.of("room", "2"), bytes(""))
                .put(Key.of("hall", "1"), bytes(""))).forEach(Outcome::written);
        Mirror mirror = chat.mirror("ro");
        List<Key> seen = new CopyOnWriteArrayList<>();
        mirror.onChange(change -> {
            seen.add(change.key());
            if (seen.size() < mirror.size()) {
                throw new ArithmeticException("expected by the test");
            }
            chat.get(change.key());
            mirror.close();
        });
        mirror.ended().join();
        assertEquals(2, seen.size());
    }

    @Test
    void mirrorFollowsATruncationAndANewNamespaceAndEndsAfterARefusal() throws Exception {
        Namespace again = client.namespace("again");
        again.put(Key.of("a"), bytes(""));
        Mirror mirror = again.mirror("");
        assertTrue(mirror.next().value().isPresent());
        nodes.run("ns truncate again --yes");
        assertEquals("a deleted", mirror.next().toString());
        nodes.run("ns drop again --yes");
        nodes.run("ns create again --changes 1h");
        again.put(Key.of("b"), bytes(""));
        assertEquals(Key.of("b"), mirror.next().key());
        nodes.run("ns set again --changes 0s");
        assertEquals(Status.NO_FEED, assertThrows(RefusedException.class, mirror::next).status());
        assertEquals(1, mirror.size());
    }

    @Test
    void resumedFeedReportsTheExpiryOfAnEarlierKey() {
        Namespace plain = client.namespace("plain");
        FeedOptions options = new FeedOptions().prefix("resumed/");
        Version version = plain.put(Key.of("resumed/a"), bytes(""), BRIEF).version();
        Optional<Cursor> cursor = Optional.empty();
        for (Feed feed = plain.feed(options.untilCaughtUp()); feed.hasMore();) {
            cursor = feed.nextPage().cursor();
        }
        try (Feed feed = plain.feed(options.since(cursor.orElseThrow()).reportExpiry())) {
            FeedPage page = feed.nextPage();
            while (page.changes().isEmpty()) {
                page = feed.nextPage();
            }
            assertEquals(List.of(new Change(Key.of("resumed/a"), version, Optional.empty())), page.changes());
        }
    }

    @Test
    void waitersAreServedInOrder() {
        Key key = Key.of("queue");
        KeyLock first = exact.lock(key, LASTING_LOCK);
        List<Integer> order = new CopyOnWriteArrayList<>();
        List<CompletableFuture<Void>> waiters = new ArrayList<>();
        for (int i = 0; i < 8; i++) {
            int index = i;
            waiters.add(exact.lockAsync(key, LASTING_LOCK).thenCompose(lock -> {
                order.add(index);
                return lock.closeAsync();
            }));
            // This waiter gives up, and separates the others in time.
            assertThrows(ConditionFailedException.class,
                    () -> exact.lock(key, LASTING_LOCK.maxWait(Duration.ofMillis(150))));
        }
        first.close();
        waiters.forEach(CompletableFuture::join);
        assertEquals(IntStream.range(0, 8).boxed().toList(), order);
    }

    @Test
    void closingAClientReleasesItsLocksAndEndsItsMirrors() {
        Client other = connect();
        Namespace own = other.namespace("exact");
        List<Key> keys = IntStream.range(0, 50).mapToObj(i -> Key.of("closed/" + i)).toList();
        List<KeyLock> locks = keys.stream().map(key -> own.lockAsync(key, LASTING_LOCK)).toList().stream()
                .map(CompletableFuture::join).toList();
        CompletableFuture<Boolean> isOtherHeld = locks.get(0).lost().thenApply(nothing -> {
            boolean isHeld = locks.get(1).isHeld();
            other.close();
            return isHeld;
        });
        CompletableFuture<KeyLock> waiter = own.lockAsync(keys.get(0), LASTING_LOCK);
        Mirror mirror = own.mirror("none");
        other.close();
        assertFalse(isOtherHeld.join());
        assertInstanceOf(NotStartedException.class, waiter.handle((lock, error) -> error).join());
        keys.forEach(key -> assertEquals(Optional.empty(), exact.get(key)));
        locks.forEach(KeyLock::close);
        assertThrows(NotStartedException.class, mirror::next);
    }

    @Test
    @Order(Integer.MAX_VALUE)
    void mirrorsContinueWithoutAKilledNode() throws Exception {
        Namespace plain = client.namespace("plain");
        Key key = Key.of("crash/a");
        exact.put(key, bytes(""));
        try (Mirror strict = plain.mirror("crash/")) {
            strict.waitReady();
            nodes.signal(0, "KILL");
            try (Mirror majority = exact.mirror("crash/");
                    Mirror tolerant = plain.mirror(new MirrorOptions().prefix("crash/").allowMissingNodes())) {
                assertEquals(List.of(1, 0), List.of(majority.size(), tolerant.size()));
            }
            plain.put(key, bytes(""), new WriteOptions().ttl(Duration.ofSeconds(2)));
            assertTrue(strict.next().value().isPresent());
            assertTrue(strict.next().isExpired());
            assertTrue(strict.staleness().compareTo(Duration.ofSeconds(2)) >= 0);
        }
    }

    private static Client connect() {
        return Client.builder(nodes.addresses()).timeout(PATIENCE).connectTimeout(PATIENCE).connect();
    }

    private static byte[] bytes(String text) {
        return text.getBytes(UTF_8);
    }
}
