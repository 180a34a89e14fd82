package annulus;

import annulus.internal.Binding;
import annulus.internal.Call;
import annulus.internal.Hello;
import annulus.internal.Loop;
import annulus.internal.Reader;
import annulus.internal.Wire;
import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.HexFormat;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Fetches the pages of a scan or a range, one at a time (rule 41). A failed page leaves the place unchanged. */
final class Scanner implements PageSource<List<Entry>> {
    private static final int KEYS_ONLY = 1;
    private static final int GET_REPLIES = 4;
    private static final int RANGE = 32;
    private static final int REVERSE = 64;
    private static final int DELETE_PAGE_COUNT = 100;
    private static final String END = "end";
    private static final Pattern POSITION = Pattern.compile("([0-9a-f]{1,8})-([0-9a-f]{1,16})-([0-9a-f]*)-[0-9a-f]+");

    private final Namespace handle;
    private final boolean isForDelete;
    private final ScanOptions options;
    private volatile Place place;
    /** Where the last page that was requested begins. */
    private volatile Place pageStart;

    /** Where the next page begins. A scan has no {@code range}, and the first page has no {@code binding}. */
    record Place(Binding binding, Range range, long token, byte[] after, boolean isEnd) { }

    record Fetched(List<Entry> entries, Place next) { }

    Scanner(Namespace handle, Range range, boolean isForDelete) {
        this.handle = handle;
        this.isForDelete = isForDelete;
        place = new Place(null, range, 0, Wire.EMPTY, range != null && range.isEmpty());
        options = new ScanOptions();
    }

    Scanner(Namespace handle, ScanOptions options) {
        this.handle = handle;
        this.options = options;
        isForDelete = false;
        place = new Place(null, null, 0, Wire.EMPTY, options.position.equals(END));
        Matcher parts = POSITION.matcher(options.position);
        if (parts.matches()) {
            place = new Place(handle.entry.withId(Integer.parseUnsignedInt(parts.group(1), 16)), null,
                    Long.parseUnsignedLong(parts.group(2), 16), HexFormat.of().parseHex(parts.group(3)), false);
        }
        if (!textOf(place).equals(options.position)) {
            throw new IllegalArgumentException(
                    "invalid position: expected one from a scan of this namespace and segment");
        }
    }

    String positionBeforePage() {
        return textOf(pageStart);
    }

    String positionAfterPage() {
        return textOf(place);
    }

    /** The text ends with a hash under the cluster's seed, which ties it to its cluster, namespace and segment. */
    private String textOf(Place at) {
        if (at.range != null) {
            throw new IllegalStateException("a range has no position; continue it with a new bound");
        }
        if (at.isEnd || at.binding == null) {
            return at.isEnd ? END : "";
        }
        String text = String.format("%x-%x-%s", at.binding.id(), at.token, HexFormat.of().formatHex(at.after));
        byte[] scope = Checks.utf8(text + " " + handle.name() + " " + options.segment + "/" + options.segments, "name");
        return text + "-" + Long.toHexString(Wire.token(0, scope, 0, scope.length, handle.engine.hashSeed()));
    }

    @Override
    public boolean hasEnded() {
        return place.isEnd;
    }

    @Override
    public CompletableFuture<List<Entry>> fetch() {
        pageStart = place;
        return handle.engine.submit(new PageCall());
    }

    /** The namespace ID of the pages so far, or null. */
    Binding binding() {
        return place.binding;
    }

    final class PageCall extends Call<List<Entry>> {
        private final Place start = place;
        private final Range range = start.range;

        PageCall() {
            super(Wire.SCAN, handle.entry, handle.timeout, Loop.time() + handle.timeout);
            pin(start.binding);
        }

        @Override
        protected long token(long hashSeed) {
            if (range == null) {
                return first();
            }
            if (!binding.hasItems()) {
                throw new RefusedException(Status.ITEMS_MISMATCH, "the namespace has no ordered items");
            }
            Checks.require(range.group.length > 0, "a group must not be empty");
            return Wire.token(binding.id(), range.group, 0, range.group.length, hashSeed);
        }

        @Override
        protected int levelCode() {
            return range == null ? 0 : handle.readLevel.code;
        }

        @Override
        protected boolean needsAllReplicas() {
            return range != null && handle.readLevel.equals(Level.ALL);
        }

        private long first() {
            return start.binding == null ? options.firstToken(binding.id()) : start.token;
        }

        @Override
        protected byte[] encode(Hello server) {
            Checks.items(binding, server);
            int flags = (isForDelete || options.omitsValues ? KEYS_ONLY : 0)
                    | (server.has(Hello.READS) ? GET_REPLIES : 0);
            if (range == null) {
                return header(options.pageSize, flags, start.after.length).putLong(first())
                        .putLong(options.lastToken(binding.id())).put(start.after).array();
            }
            byte[] to = range.to == null ? Wire.EMPTY : range.to;
            Checks.limit("group size", range.group.length, server.keySizeMax - 3);
            Checks.limit("bound size", Math.max(range.from.length, to.length), server.keySizeMax);
            long count = isForDelete ? Math.min(range.limit, DELETE_PAGE_COUNT) : range.limit;
            return header(count > Integer.MAX_VALUE ? 0 : (int) count, flags | RANGE | (range.isReverse ? REVERSE : 0),
                    8 + range.group.length + range.from.length + to.length).putLong(0).putLong(0)
                    .putShort(handle.readLevel.code).putShort((short) range.group.length)
                    .putShort((short) range.from.length).putShort((short) to.length)
                    .put(range.group).put(range.from).put(to).array();
        }

        private ByteBuffer header(int count, int flags, int afterSize) {
            return Wire.buffer(32 + afterSize).putInt(binding.id()).putInt(count).putInt(0).putShort((short) flags)
                    .putShort((short) afterSize);
        }

        @Override
        protected Object decode(int status, Reader reply) {
            Replies.Page page = Replies.page(reply, binding.hasItems());
            List<Entry> entries = entries(page.rows());
            if (range == null) {
                return new Fetched(entries, new Place(binding, null, page.next(), page.after(), page.isLast()));
            }
            entries = entries.subList(0, (int) Math.min(entries.size(), range.limit));
            Range rest = range.limit(range.limit - entries.size());
            if (!page.isLast()) {
                byte[] item = Key.decode(page.after(), true).item();
                rest = range.isReverse ? rest.to(item) : rest.after(item);
            }
            return new Fetched(entries, new Place(binding, rest, 0, Wire.EMPTY, page.isLast() || rest.isEmpty()));
        }

        @Override
        protected List<Entry> toResult(Object answer) {
            place = ((Fetched) answer).next;
            return ((Fetched) answer).entries;
        }
    }

    private static List<Entry> entries(List<Replies.Row> rows) {
        List<Entry> entries = new ArrayList<>();
        List<Value> siblings = new ArrayList<>();
        for (int i = 0; i < rows.size(); i++) {
            Replies.Row row = rows.get(i);
            if (row.kind() == Replies.GET_REPLY) {
                Entry entry = Replies.entry(row.key(), new Reader(row.value().bytes()));
                if (!entry.values().isEmpty()) {
                    entries.add(entry);
                }
                continue;
            }
            // A server without the READS feature returns one row per sibling, and no context.
            Reader.check(row.kind() == Replies.VALUE, "a page has a record of the wrong kind");
            siblings.add(row.value());
            if (i + 1 == rows.size() || !rows.get(i + 1).key().equals(row.key())) {
                entries.add(new Entry(row.key(), List.copyOf(siblings), Wire.EMPTY, 0));
                siblings.clear();
            }
        }
        return entries;
    }
}
