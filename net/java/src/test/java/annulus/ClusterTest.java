package annulus;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.ByteArrayInputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.KeyPairGenerator;
import java.security.MessageDigest;
import java.security.cert.CertificateFactory;
import java.security.interfaces.ECKey;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Base64;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Random;
import java.util.concurrent.CompletableFuture;
import java.util.stream.IntStream;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.MethodOrderer;
import org.junit.jupiter.api.Order;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestMethodOrder;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.api.io.TempDir;

/** The API against three real nodes. */
@EnabledIfEnvironmentVariable(named = "ANNULUS_BIN", matches = ".+")
@TestMethodOrder(MethodOrderer.OrderAnnotation.class)
@Timeout(180)
class ClusterTest {
    private static final Duration PATIENCE = Duration.ofSeconds(60);

    @TempDir
    static Path directory;
    private static Nodes nodes;
    private static Client client;

    @BeforeAll
    static void start() throws Exception {
        nodes = new Nodes(directory);
        nodes.start();
        for (String namespace : List.of("exact", "sloppy --availability ap", "carts --mode siblings", "chat --items",
                "orders --mode lww --changes 1h", "bulk", "again --mode lww")) {
            nodes.run("ns create " + namespace);
        }
        nodes.login = nodes.run("user add ann --admin");
        client = builder(nodes.login).connect();
    }

    @AfterAll
    static void stop() {
        nodes.stop();
        if (client != null) {
            client.close();
        }
    }

    @Test
    void keysSupportConditionsAndExpiry() {
        Namespace exact = client.namespace("exact");
        Key key = Key.of("seat");
        Version first = exact.put(key, bytes("Ada"), new WriteOptions().ifAbsent().ttl(Duration.ofHours(1))).version();
        assertEquals(Optional.of(first), assertThrows(ConditionFailedException.class,
                () -> exact.put(key, bytes("Bob"), new WriteOptions().ifAbsent())).currentVersion());
        Instant expiry = exact.read(key).value().orElseThrow().expiresAt().orElseThrow();
        assertEquals(1, Duration.between(Instant.now(), expiry.plusSeconds(600)).toHours());
        exact.update(key, entry -> bytes(entry.value().orElseThrow().text() + "!"));
        Value updated = exact.read(key).value().orElseThrow();
        assertEquals(List.of("Ada!", expiry), List.of(updated.text(), updated.expiresAt().orElseThrow()));
        assertThrows(ConditionFailedException.class, () -> exact.delete(key, new WriteOptions().ifVersion(first)));
        assertEquals(Optional.empty(), exact.update(key, entry -> null));
        assertEquals(Optional.empty(), exact.get(key));
    }

    @Test
    void lastWriteWinsSupportsLevelsAndRefusesConditions() {
        Namespace plain = client.namespace("sloppy");
        Key key = Key.of("seat");
        assertThrows(RefusedException.class, () -> plain.put(key, bytes("Ada"), new WriteOptions().ifAbsent()));
        assertThrows(RefusedException.class, () -> plain.update(key, entry -> bytes("Ada")));
        assertEquals(3, plain.withWriteLevel(Level.ALL).put(key, new byte[0]).acks());
        assertArrayEquals(new byte[0], plain.withReadLevel(Level.ONE).get(key).orElseThrow());
        plain.put(key, bytes("old"), new WriteOptions().expiresAt(Instant.EPOCH).context(plain.read(key).context()));
        assertEquals(Optional.empty(), plain.get(key));
    }

    @Test
    void counterIsWatched() {
        Namespace exact = client.namespace("exact");
        Key key = Key.of("watched");
        try (KeyWatch watch = exact.watch(key)) {
            assertEquals(List.of(), watch.next().values());
            CompletableFuture<Entry> next = watch.nextAsync();
            assertEquals(-5, exact.add(key, -5));
            assertEquals("-5", next.join().value().orElseThrow().text());
            assertEquals(RefusedException.OVERFLOW,
                    assertThrows(RefusedException.class, () -> exact.add(key, Long.MIN_VALUE)).code());
            exact.delete(key);
            assertEquals(List.of(), watch.iterator().next().values());
        }
    }

    @Test
    void lockPassesToAWaiterAndReportsItsLoss() {
        Key key = Key.of("lock");
        LockOptions lasting = new LockOptions().ttl(Duration.ofHours(1));
        Namespace exact = client.namespace("exact");
        KeyLock first = exact.lock(key, lasting);
        exact.lockAsync(key, lasting).cancel(false);
        CompletableFuture<KeyLock> waiter = exact.lockAsync(key, new LockOptions().ttl(Duration.ofSeconds(3)));
        assertThrows(ConditionFailedException.class, () -> exact.lock(key, lasting.maxWait(Duration.ofMillis(50))));
        Thread.currentThread().interrupt();
        first.close();
        assertTrue(Thread.interrupted() && first.lost().isDone() && waiter.join().token() > first.token());
        exact.delete(key);
        waiter.join().lost().join();
        CompletableFuture<Void> lost;
        try (Client other = builder(nodes.login).connect()) {
            lost = other.namespace("exact").lock(key, lasting).lost();
        }
        lost.join();
    }

    @Test
    void invalidCallsAreRefused() {
        Namespace plain = client.namespace("default");
        Key key = Key.of("key");
        assertRefused(Status.NO_NAMESPACE, () -> client.namespace("missing"));
        assertRefused(Status.BAD_REQUEST, () -> plain.get(Key.of("")));
        assertRefused(Status.BAD_REQUEST, () -> plain.put(key, bytes(""), new WriteOptions().ttl(Duration.ZERO)));
        assertRefused(Status.BAD_REQUEST, () -> plain.withReadLevel(Level.of(9)).get(key));
        assertRefused(Status.TOO_BIG, () -> plain.get(Key.of(new byte[4097])));
        assertRefused(Status.TOO_BIG, () -> plain.put(key, new byte[(4 << 20) + 1]));
        assertRefused(Status.ITEMS_MISMATCH, () -> plain.get(Key.of("group", "item")));
        assertRefused(Status.ITEMS_MISMATCH, () -> client.namespace("chat").get(key));
        assertRefused(Status.TOO_BIG, "of 4094", () -> client.namespace("chat").get(Key.of("g", "i".repeat(4094))));
        assertRefused(Status.BAD_REQUEST, "omit to()",
                () -> client.namespace("chat").deleteRange(Range.of("g").to("")));
        assertRefused(Status.BAD_REQUEST, "the cluster has [d",
                () -> builder(nodes.login).dataCentre("moon").connect());
        assertRefused(Status.NO_FEED, () -> plain.feed(new FeedOptions()).nextPage());
    }

    @Test
    void siblingsAreReturnedAndMerged() {
        Namespace carts = client.namespace("carts").withWriteLevel(Level.ALL);
        Key key = Key.of("cart");
        carts.put(key, bytes("apples"));
        carts.put(key, bytes("pears"));
        assertThrows(RefusedException.class, () -> carts.get(key));
        Entry scanned = carts.scan().iterator().next();
        assertEquals(List.of("apples", "pears"), scanned.values().stream().map(Value::text).sorted().toList());
        carts.put(key, bytes("both"), new WriteOptions().context(scanned.context()));
        assertArrayEquals(bytes("both"), carts.get(key).orElseThrow());
    }

    @Test
    void asynchronousCallsOnOneKeyKeepTheirOrder() {
        Namespace exact = client.namespace("exact");
        Key key = Key.of("ordered");
        exact.putAsync(key, bytes("a"));
        exact.updateAsync(key, entry -> bytes(entry.value().orElseThrow().text() + "b"));
        CompletableFuture<Optional<byte[]>> between = exact.getAsync(key);
        exact.deleteAsync(key);
        assertEquals(Optional.empty(), exact.get(key));
        assertArrayEquals(bytes("ab"), between.join().orElseThrow());
    }

    @Test
    void batchesAreSplitAndScansSeeThem() {
        Namespace bulk = client.namespace("bulk");
        Key twice = Key.of("0");
        Batch batch = new Batch().read(Key.of(""));
        IntStream.range(0, 3000).forEach(i -> batch.put(Key.of(Integer.toString(i)), new byte[500]));
        List<Outcome> outcomes = bulk.execute(batch.read(twice).delete(twice).read(twice));
        assertThrows(RefusedException.class, outcomes.get(0)::entry);
        outcomes.subList(1, 3001).forEach(Outcome::written);
        assertEquals(1, outcomes.get(3001).entry().values().size());
        assertEquals(0, outcomes.get(3003).entry().values().size());
        List<Key> keys = bulk.scan().stream().map(Entry::key).toList();
        assertEquals(List.of(2999L, 2999L), List.of((long) keys.size(), keys.stream().distinct().count()));
    }

    @Test
    void itemsAreReadAndDeletedByRange() {
        Namespace chat = client.namespace("chat");
        List<Key> keys = IntStream.range(100, 350).mapToObj(i -> Key.of("room", Integer.toString(i))).toList();
        Batch batch = new Batch().put(Key.of("other", "200"), bytes(""));
        keys.forEach(key -> batch.put(key, new byte[5000]));
        chat.execute(batch).forEach(Outcome::written);
        Range room = Range.of("room");
        assertEquals(keys, keysOf(chat.range(room)));
        assertEquals(keys.subList(100, 110), keysOf(chat.range(room.prefix("20"))));
        assertEquals(List.of(keys.get(19), keys.get(18)), keysOf(chat.range(room.to("120").reverse().limit(2))));
        assertRefused(Status.BAD_REQUEST, () -> chat.deleteRange(room.prefix("")));
        assertEquals(240, chat.deleteRange(room.after("109")));
        assertEquals(keys.subList(0, 10), keysOf(chat.range(room)));
        assertEquals(10, chat.deleteRangeAsync(room.allowWholeGroup()).join());
        assertEquals(1, chat.scan().stream().count());
    }

    @Test
    void feedCopiesContinuesAndSharesCursorsWithTheCommandLine() throws Exception {
        Namespace orders = client.namespace("orders");
        Batch batch = new Batch().put(Key.of("other"), bytes(""));
        IntStream.range(0, 200).forEach(i -> batch.put(Key.of("order:" + i), bytes("new")));
        orders.execute(batch).forEach(Outcome::written);
        FeedOptions options = new FeedOptions().prefix("order:");
        Map<Key, Change> mirror = new HashMap<>();
        Cursor copied = catchUp(orders.feed(options.untilCaughtUp()), mirror);
        assertEquals(200, mirror.size());

        Version deleted = orders.delete(Key.of("order:7")).version();
        String output = nodes.run("changes --ns orders --prefix order: --since " + copied);
        assertTrue(output.contains("order:7"));
        String text = output.substring(output.lastIndexOf(":\"") + 2, output.length() - 2);
        assertEquals(text, Cursor.parse(text).toString());
        catchUp(orders.feed(options.since(copied).untilCaughtUp()), mirror);
        assertEquals(new Change(Key.of("order:7"), deleted, Optional.empty()), mirror.get(Key.of("order:7")));

        try (Feed feed = orders.feed(options.since(Cursor.parse(text)))) {
            feed.nextPageAsync().cancel(false);
            Version live = orders.put(Key.of("order:live"), bytes("")).version();
            boolean hasArrived = false;
            while (!hasArrived) {
                hasArrived = feed.nextPage().changes().stream().anyMatch(change -> change.version().equals(live));
            }
        }
        assertRefused(Status.BAD_REQUEST, () -> orders.feed(new FeedOptions().since(copied)).nextPage());
        nodes.run("ns truncate orders --yes");
        assertRefused(Status.CURSOR_OTHER_NAMESPACE, () -> orders.feed(options.since(copied)).nextPage());
    }

    @Test
    void tlsVerifiesTheServerAndCarriesLargeValues() throws Exception {
        String pem = nodes.run("cert ca");
        byte[] publicKey = CertificateFactory.getInstance("X.509")
                .generateCertificate(new ByteArrayInputStream(bytes(pem))).getPublicKey().getEncoded();
        String fingerprint = HexFormat.of().formatHex(MessageDigest.getInstance("SHA-256").digest(publicKey));
        String wrong = nodes.login + "/?ca=" + "ab".repeat(32);
        assertRefused(Status.DENIED, () -> builder(wrong).connect());
        Key key = Key.of("large");
        byte[] value = new byte[4 << 20];
        new Random(60).nextBytes(value);
        try (Client pinned = builder(nodes.login + "/?ca=" + fingerprint).connect();
                Client withFile = builder(wrong).tlsCa(Files.writeString(directory.resolve("ca.pem"), pem)).connect()) {
            pinned.namespace("default").put(key, value);
            assertArrayEquals(value, withFile.namespace("default").get(key).orElseThrow());
        }
        Batch reads = new Batch().read(key).read(key).read(key).read(key);
        for (Outcome outcome : client.namespace("default").execute(reads)) {
            assertArrayEquals(value, outcome.entry().value().orElseThrow().bytes());
        }
    }

    @Test
    void newConnectionsUseTheLastUsableCaFile() throws Exception {
        String pem = nodes.run("cert ca");
        String unrelated = withAnotherKey(pem);
        Path file = Files.writeString(directory.resolve("changing.pem"), unrelated);
        Client.Builder builder = builder(nodes.login).tlsCa(file);
        assertRefused(Status.DENIED, builder::connect);
        Files.writeString(file, pem);
        try (Client running = builder.connect()) {
            // A login opens new connections.
            Files.writeString(file, unrelated + "\n" + pem.substring(0, 100));
            running.login(nodes.login);
            Files.delete(file);
            running.login(nodes.login);
            Files.writeString(file, unrelated);
            assertRefused(Status.DENIED, () -> running.login(nodes.login));
        }
    }

    @Test
    void caFileThatEndsInsideABlockIsRefused() throws Exception {
        String pem = withAnotherKey(nodes.run("cert ca"));
        Path file = directory.resolve("truncated.pem");
        for (int size = 1; size < pem.length(); size++) {
            Files.writeString(file, pem + "\n" + pem.substring(0, size));
            assertThrows(IllegalArgumentException.class, () -> builder(nodes.login).tlsCa(file), size + " bytes");
        }
        Files.writeString(file, "# A comment\n" + pem + "\n" + nodes.run("cert ca").strip());
        builder(nodes.login).tlsCa(file).connect().close();
    }

    @Test
    void restrictedUserIsDeniedAndRotatesItsSecret() throws Exception {
        assertRefused(Status.DENIED, "as the address", () -> builder(nodes.addresses()).connect());
        try (Client reader = builder(nodes.run("user add reader --read default")).connect()) {
            Namespace plain = reader.namespace("default");
            Key key = Key.of("restricted");
            assertRefused(Status.DENIED, () -> plain.put(key, bytes("")));
            assertRefused(Status.NO_NAMESPACE, () -> reader.namespace("carts"));
            reader.login(nodes.run("user rotate reader --old-for 0s"));
            assertEquals(Optional.empty(), plain.get(key));

            String mistyped = "annulus://reader:" + "0".repeat(40) + "@" + nodes.addresses();
            assertRefused(Status.DENIED, () -> reader.login(mistyped));
            assertEquals(Optional.empty(), plain.get(key));
            reader.login(nodes.run("user rotate reader"));
            assertEquals(Optional.empty(), plain.get(key));
            nodes.run("user drop reader");
            assertRefused(Status.DENIED, () -> {
                while (plain.get(key).isEmpty()) {
                    Thread.yield();
                }
            });
        }
    }

    @Test
    void handleFollowsANamespaceThatIsCreatedAgain() throws Exception {
        Namespace again = client.namespace("again");
        Key key = Key.of("key");
        again.put(key, bytes("old"));
        Pages scan = again.scan();
        scan.nextPage();
        nodes.run("ns drop again --yes");
        nodes.run("ns create again");
        again.put(key, bytes("new"), new WriteOptions().ifAbsent());
        assertRefused(Status.NO_NAMESPACE, scan::nextPage);

        nodes.run("ns drop again --yes");
        nodes.run("ns create again --items");
        Namespace items = client.namespace("again");
        assertTrue(items.hasItems());
        assertRefused(Status.NO_NAMESPACE, "again with ordered items; open it again", () -> again.get(key));

        // No reply has shown this change to the client when it refuses the key.
        nodes.run("ns drop again --yes");
        nodes.run("ns create again");
        assertRefused(Status.NO_NAMESPACE, "again without ordered items; open it again", () -> items.get(key));
        assertEquals(Optional.empty(), again.get(key));
    }

    @Test
    void scansContinueFromTheirPositions() {
        client.admin("ns.create", "{\"name\":\"resumed\"}");
        assertTrue(client.admin("ns.list", "{}").contains("resumed"));
        Namespace resumed = client.namespace("resumed");
        List<Key> keys = IntStream.range(10, 30).mapToObj(i -> Key.of("k" + i)).toList();
        keys.forEach(key -> resumed.put(key, bytes("v")));
        List<Key> found = new ArrayList<>();
        for (int segment = 0; segment < 3; segment++) {
            ScanOptions options = new ScanOptions().segment(segment, 3).pageSize(2).keysOnly();
            for (Pages it = resumed.scan(options); it.hasMore(); it = resumed.scan(options.from(it.position()))) {
                it.nextPage().forEach(entry -> found.add(entry.key()));
            }
        }
        assertEquals(keys, found.stream().sorted().toList());
        assertThrows(IllegalArgumentException.class, () -> resumed.scan(new ScanOptions().from("1-2--3")));
    }

    @Test
    void updateSetsATtlAndReadsReportTheirFreshness() throws InterruptedException {
        Namespace plain = client.namespace("default");
        Key key = Key.of("fresh");
        plain.put(key, bytes("a"));
        plain.update(key, entry -> bytes("b"), new WriteOptions().ttl(Duration.ofHours(1)));
        assertTrue(plain.read(key).value().orElseThrow().expiresAt().isPresent());
        Namespace bounded = plain.withMaxStaleness(PATIENCE).withStaleOk();
        while (Duration.between(bounded.read(key).asOf().orElse(Instant.EPOCH), Instant.now()).toMinutes() != 0) {
            Thread.sleep(50);
        }
    }

    @Test
    @Order(Integer.MAX_VALUE)
    void feedEndsWithoutTheKilledNode() throws Exception {
        Namespace orders = client.namespace("orders");
        orders.put(Key.of("last"), bytes("v"));
        Map<Key, Change> mirror = new HashMap<>();
        Cursor cursor = catchUp(orders.feed(new FeedOptions().untilCaughtUp().allowMissingNodes()), mirror);
        assertTrue(mirror.containsKey(Key.of("last")) && !cursor.missingNodes().isEmpty());
        assertEquals(cursor, Cursor.parse(cursor.toString()));
        nodes.run("changes --ns orders --prefix none --allow-missing-nodes --since " + cursor);
    }

    @Test
    @Order(Integer.MAX_VALUE - 1)
    void countersStayExactWhileANodeIsPausedAndKilled() throws Exception {
        Namespace exact = client.namespace("exact");
        int keyCount = 24;
        List<String> signals = List.of("STOP", "CONT", "KILL");
        int[] applied = new int[keyCount];
        int[] unknown = new int[keyCount];
        for (String signal : signals) {
            List<CompletableFuture<?>> updates = new ArrayList<>();
            for (int i = 0; i < 5 * keyCount; i++) {
                updates.add(exact.updateAsync(Key.of("counter" + i % keyCount),
                        entry -> new byte[entry.value().map(value -> value.bytes().length).orElse(0) + 1]));
            }
            nodes.signal(0, signal);
            for (int i = 0; i < updates.size(); i++) {
                Throwable error = updates.get(i).handle((value, thrown) -> thrown).join();
                applied[i % keyCount] += error == null ? 1 : 0;
                unknown[i % keyCount] += error instanceof MayBeAppliedException ? 1 : 0;
            }
        }
        for (int i = 0; i < keyCount; i++) {
            int count = exact.get(Key.of("counter" + i)).orElseThrow().length;
            assertFalse(count < applied[i] || count > applied[i] + unknown[i], "counter " + i + " is " + count);
        }
        assertTrue(IntStream.of(applied).sum() > 10 * keyCount);
    }

    /** Returns the first certificate with a new public key. Nothing verifies the signature of a trust anchor. */
    private static String withAnotherKey(String pem) throws Exception {
        var certificate = CertificateFactory.getInstance("X.509")
                .generateCertificate(new ByteArrayInputStream(bytes(pem)));
        HexFormat hex = HexFormat.of();
        String key = hex.formatHex(certificate.getPublicKey().getEncoded());
        KeyPairGenerator generator = KeyPairGenerator.getInstance(certificate.getPublicKey().getAlgorithm());
        generator.initialize(certificate.getPublicKey() instanceof ECKey ? 256 : 255);
        String other = hex.formatHex(generator.generateKeyPair().getPublic().getEncoded());
        byte[] changed = hex.parseHex(hex.formatHex(certificate.getEncoded()).replace(key, other));
        return "-----BEGIN CERTIFICATE-----\n" + Base64.getMimeEncoder().encodeToString(changed)
                + "\n-----END CERTIFICATE-----";
    }

    private static Cursor catchUp(Feed feed, Map<Key, Change> mirror) {
        Optional<Cursor> cursor = Optional.empty();
        while (feed.hasMore()) {
            FeedPage page = feed.nextPage();
            page.changes().forEach(change -> mirror.merge(change.key(), change,
                    (old, next) -> old.version().compareTo(next.version()) < 0 ? next : old));
            cursor = page.cursor();
        }
        return cursor.orElseThrow();
    }

    private static Client.Builder builder(String target) {
        return Client.builder(target).timeout(PATIENCE).updateTimeout(PATIENCE).connectTimeout(PATIENCE);
    }

    private static void assertRefused(Status status, Executable call) {
        assertRefused(status, "", call);
    }

    private static void assertRefused(Status status, String text, Executable call) {
        RefusedException error = assertThrows(RefusedException.class, call);
        assertEquals(status, error.status(), error.getMessage());
        assertTrue(error.getMessage().contains(text), error.getMessage());
    }

    private static List<Key> keysOf(Pages pages) {
        return pages.stream().map(Entry::key).toList();
    }

    private static byte[] bytes(String text) {
        return text.getBytes(UTF_8);
    }
}
