package annulus;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import annulus.Lane.Span;
import annulus.internal.Call;
import annulus.internal.Hello;
import annulus.internal.IdempotencyKeys;
import annulus.internal.Loop;
import annulus.internal.MalformedException;
import annulus.internal.Reader;
import annulus.internal.Vectors;
import annulus.internal.Wire;
import java.time.Duration;
import java.time.Instant;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.TreeMap;
import java.util.function.Consumer;
import java.util.function.Function;
import org.junit.jupiter.api.Test;

/** Checks the bodies of requests and replies against net/vectors.json, and fuzzes the decoders. */
class CodecTest {
    private static final int ITEMS = 0x80000009;
    private static final int FEATURES = Hello.MOMENT | Hello.ITEMS | Hello.CHANGES;
    private static final long TIMESTAMP = 0x03691d6afc000000L;
    private static final Key KEY = Key.of("user:1");
    private static final Namespace NAMESPACE =
            new Namespace(null, "default", null, Loop.SECOND, Loop.SECOND, Level.QUORUM, Level.DEFAULT);
    private static final Range RANGE = Range.of("room:7").from("09:00").to("11:00").reverse();
    private static final Watermark SINCE =
            new Watermark(0x0123456789abcdefL, 0x0123456789abcdefL, 0xfeed, 5, TIMESTAMP + 7, 1);

    @Test
    void requestsMatchTheVectors() {
        assertRequest("get-request", 1, call(Operation.read(KEY)));
        assertRequest("put-request", 1, put(KEY, "Ada", new WriteOptions()));
        assertRequest("delete-request", 1, call(Operation.delete(KEY, new WriteOptions())));
        assertRequest("put-until-request", 1,
                put(Key.of("user:2"), "Bob", new WriteOptions().expiresAt(Instant.parse("2027-01-01T00:00:00Z"))));
        assertRequest("put-item-request", ITEMS, put(Key.of("room:7", "10:00"), "Ada", new WriteOptions()));
        assertRequest("range-request", ITEMS, page(RANGE.limit(1)));

        // The vector waits 500 ms instead of 1 s.
        byte[] changes = Vectors.body("changes-request");
        System.arraycopy(Wire.buffer(4).putInt(1000).array(), 0, changes, 4, 4);
        assertArrayEquals(changes, Vectors.encode(changes(), 1, FEATURES, null));

        // The vector sets W and DW, and the driver leaves DW at its default.
        byte[] expected = Vectors.body("put-if-version-request");
        Arrays.fill(expected, 4, 7, (byte) 0);
        WriteOptions options = new WriteOptions().ifVersion(version(7)).ttl(Duration.ofMinutes(1))
                .context("ctx".getBytes(UTF_8));
        assertArrayEquals(expected,
                Vectors.encode(put(KEY, "Eve", options), 1, 0, new IdempotencyKeys.Id(0xc11e47, 1)));
    }

    @Test
    void keyRepliesMatchTheVectors() {
        Entry entry = (Entry) reply("get-reply", 1, call(Operation.read(KEY)))[0];
        assertEquals("Ada", entry.value().orElseThrow().text());
        assertEquals(version(7), entry.value().orElseThrow().version());
        assertArrayEquals("ctx".getBytes(UTF_8), entry.context());
        assertEquals(List.of(), ((Entry) reply("get-absent-reply", 1, call(Operation.read(KEY)))[0]).values());
        Call.Conflict conflict = (Call.Conflict) reply("put-if-version-reply", 1, put(KEY, "", new WriteOptions()))[0];
        assertEquals(version(8), ((ConditionFailedException) conflict.error()).currentVersion().orElseThrow());
        Object[] results = reply("batch-reply", 1, call(Operation.read(KEY)), put(KEY, "", new WriteOptions()));
        assertEquals("Ada", ((Entry) results[0]).value().orElseThrow().text());
        assertEquals(version(8), ((WriteResult) results[1]).version());
    }

    @Test
    void pageRepliesMatchTheVectors() {
        Scanner.Fetched scan = (Scanner.Fetched) reply("scan-reply", 1, page(null))[0];
        assertEquals(KEY, scan.entries().get(0).key());
        assertEquals(0x3d89cf8bf1e49c2cL, scan.next().token());
        Scanner.Fetched range = (Scanner.Fetched) reply("range-reply", ITEMS, page(RANGE))[0];
        assertEquals(Key.of("room:7", "10:00"), range.entries().get(0).key());
        assertArrayEquals("10:00".getBytes(UTF_8), range.next().range().to);
        Lane.Reply changes = (Lane.Reply) reply("changes-reply", 1, changes())[0];
        assertEquals(TIMESTAMP + 8, changes.watermark().timestamp());
        assertEquals(List.of(new Span(0x20L << 56, (0x3fL << 56) - 1)), changes.served());
        assertEquals(Replies.TOMBSTONE, changes.page().rows().get(0).kind());
    }

    /** Any exception other than MalformedException, including OutOfMemoryError in the small test heap, fails. */
    @Test
    void decodersRejectMutatedRepliesCleanly() {
        long seed = Long.getLong("seed", 60);
        System.out.println("seed " + seed);
        Random random = new Random(seed);
        Call<?> get = call(Operation.read(KEY));
        Call<?> put = put(KEY, "", new WriteOptions());
        Map<String, Consumer<byte[]>> decoders = new TreeMap<>(Map.of(
                "hello-reply", body -> new Hello(new Reader(body)),
                "hello-again-reply", body -> new Hello(new Reader(body)),
                "get-reply", body -> ((Entry) Vectors.decode(1, 0, body, get)[0]).values().forEach(Value::expiresAt),
                "get-refused-reply", body -> Vectors.decode(1, 96, body, get),
                "put-reply", body -> Vectors.decode(1, 2 * random.nextInt(2), body, put),
                "batch-reply", body -> Vectors.decode(1, 0, body, get, put),
                "scan-reply", body -> Vectors.decode(1, 0, body, page(null)),
                "range-reply", body -> Vectors.decode(ITEMS, 0, body, page(RANGE)),
                "changes-reply", body -> Vectors.decode(1, 0, body, changes())));
        Cursor cursor = new Cursor(SINCE.with(new MissingNodes(TIMESTAMP + 9, List.of(2, 31))), Wire.EMPTY);
        String[] parts = cursor.toString().split("-", 3);
        for (int round = 0; round < 1000; round++) {
            String suffix = new String(mutate(parts[2].getBytes(UTF_8), random), UTF_8);
            Cursor parsed = Cursor.parse(parts[0] + "-" + parts[1] + "-" + suffix);
            assertTrue(parsed.equals(cursor) || parsed.missingNodes().isEmpty());
        }
        decoders.forEach((name, decoder) -> {
            int rounds = 10_000;
            int rejected = 0;
            for (int round = 0; round < rounds; round++) {
                try {
                    decoder.accept(mutate(Vectors.body(name), random));
                } catch (MalformedException e) {
                    rejected++;
                }
            }
            assertTrue(rejected > 0 && rejected < rounds, name);
        });
    }

    @Test
    void unservedRangesMustHaveBeenRequested() {
        List<Span> requested = List.of(new Span(0, 9), new Span(10, 19), new Span(-10, -1));
        assertEquals(List.of(new Span(0, 4), new Span(15, 19), new Span(-10, -3)),
                Lane.subtract(requested, List.of(new Span(5, 14), new Span(-2, -1))));
        assertEquals(List.of(), Lane.subtract(requested, requested));
        assertThrows(MalformedException.class, () -> Lane.subtract(requested, List.of(new Span(15, 20))));
        assertThrows(MalformedException.class, () -> Lane.subtract(requested, List.of(new Span(5, 6), new Span(1, 2))));
    }

    @Test
    void loneSurrogatesAndNullsAreRefusedByName() {
        Range range = Range.of("group");
        List<Consumer<String>> uses = List.of(Key::of, text -> Key.of(text, "item"), text -> Key.of("group", text),
                Range::of, range::from, range::after, range::to, range::prefix, new FeedOptions()::prefix);
        for (Consumer<String> use : uses) {
            use.accept("\ud83d\ude00");
            assertThrows(IllegalArgumentException.class, () -> use.accept("a\ud83d"));
            assertThrows(IllegalArgumentException.class, () -> use.accept("\ude00a"));
            String name = assertThrows(NullPointerException.class, () -> use.accept(null)).getMessage();
            assertTrue(List.of("key", "group", "item", "prefix").contains(name), name);
        }
    }

    @Test
    void lanesDivideAndMergeWithoutSkippingChanges() {
        Replies.Page last = new Replies.Page(List.of(), true, 0, Wire.EMPTY);
        List<Span> low = List.of(new Span(0, 9));
        List<Span> high = List.of(new Span(-10, -1));
        List<Lane> lanes = new Lane(Watermark.ZERO, true)
                .advance(new Lane.Reply(SINCE, new Lane.Position(1, 0, 7, 50), 0, high, low, last));
        Lane unserved = lanes.get(0);
        Lane served = lanes.get(1);
        assertEquals(List.of(SINCE.withoutTimestamp(), SINCE), List.of(unserved.since, served.since));
        assertTrue(unserved.needsPresent && !served.needsPresent && !served.canMerge(unserved));

        Watermark earlier = new Watermark(SINCE.clusterLow(), SINCE.clusterHigh(), SINCE.feed(), 6, TIMESTAMP, 1);
        Lane other = unserved.advance(new Lane.Reply(earlier, new Lane.Position(1, 0, 7, 20), 0, low, List.of(), last))
                .get(0);
        assertTrue(served.canMerge(other));
        served.merge(other);
        assertEquals(List.of(low.get(0), high.get(0)), served.spans);
        assertEquals(List.of(5L, TIMESTAMP, 20L),
                List.of(served.since.generation(), served.since.timestamp(), served.position.offset()));
    }

    @Test
    void cursorTextDetectsDamageAndOtherPrefixes() {
        Cursor cursor = new Cursor(SINCE, "us".getBytes(UTF_8));
        assertEquals(cursor, Cursor.parse(cursor + "-ignored-exceptions"));
        assertThrows(IllegalArgumentException.class, () -> Cursor.parse("4" + cursor.toString().substring(1)));
        assertTrue(cursor.covers("user".getBytes(UTF_8)));
        assertFalse(cursor.covers("u".getBytes(UTF_8)));
    }

    @Test
    void versionsAreOrderedByOriginBeforeSequence() {
        assertTrue(Version.parse("1-9-1").compareTo(Version.parse("1-1-ffffffff")) < 0);
        assertTrue(Version.parse("8000000000000000-0-0").compareTo(Version.parse("1-1-1")) > 0);
        assertEquals("55ad26fb84d5000-7-1", Version.parse("55ad26fb84d5000-7-1").toString());
    }

    @Test
    void rangeBoundsOnlyNarrow() {
        assertArrayEquals(new byte[] {2}, Range.of("g").prefix(new byte[] {1, -1}).to(new byte[] {3}).to);
        assertTrue(Range.of("g").prefix(new byte[] {-1}).hasBounds());
        assertFalse(Range.of("g").prefix("").from("").after("").to("").hasBounds());
        assertTrue(Range.of("g").after("b").to("b").isEmpty());
    }

    private static byte[] mutate(byte[] original, Random random) {
        byte[] body = random.nextInt(5) > 0 ? original : Arrays.copyOf(original, random.nextInt(original.length + 40));
        int[] words = {0, 1, -1, 0xffff, 1 << 28, Integer.MAX_VALUE, Integer.MIN_VALUE};
        for (int count = 1 + random.nextInt(3); count > 0 && body.length > 4; count--) {
            int at = random.nextInt(body.length - 3);
            if (random.nextBoolean()) {
                System.arraycopy(Wire.buffer(4).putInt(words[random.nextInt(words.length)]).array(), 0, body, at, 4);
            } else {
                body[at] = (byte) random.nextInt(random.nextBoolean() ? 8 : 256);
            }
        }
        return body;
    }

    private static void assertRequest(String name, int namespace, Call<?> call) {
        assertArrayEquals(Vectors.body(name), Vectors.encode(call, namespace, FEATURES, null), name);
    }

    private static Object[] reply(String name, int namespace, Call<?>... calls) {
        return Vectors.decode(namespace, Vectors.FRAMES.get(name).status(), Vectors.body(name), calls);
    }

    private static Version version(int number) {
        return new Version(TIMESTAMP + number, number, 1);
    }

    private static Call<?> call(Operation operation) {
        return new KeyCall<>(NAMESPACE, operation, Function.identity(), Loop.SECOND, 0);
    }

    private static Call<?> put(Key key, String value, WriteOptions options) {
        return call(Operation.put(key, value.getBytes(UTF_8), options));
    }

    private static Call<?> page(Range range) {
        return new Scanner(NAMESPACE, range, false).new PageCall();
    }

    private static Call<?> changes() {
        return new ChangesCall(NAMESPACE, new FeedOptions().prefix("user:"), new Lane(SINCE, false), 0);
    }
}
