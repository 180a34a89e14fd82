package annulus;

import annulus.FeedOptions.Flag;
import annulus.Lane.Position;
import annulus.Lane.Span;
import annulus.internal.Binding;
import annulus.internal.Call;
import annulus.internal.Hello;
import annulus.internal.Loop;
import annulus.internal.Reader;
import annulus.internal.Wire;
import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.List;

/** Requests one page of a lane. Nothing else changes the lane until the call has ended. */
final class ChangesCall extends Call<Lane.Reply> {
    private static final int WAIT_MS = 1000;
    private static final int PRESENT = 1;
    private static final int EXCEPTIONS = 4;
    private static final int MAJORITY = 16;
    private static final int UNDECIDED = -1;
    /** Added to the timeout, because the server may wait for changes, and up to 3 s before a full copy. */
    private static final long SERVER_WAIT = 4 * Loop.SECOND;

    final Lane lane;
    final long startedAt = Loop.time();

    /** Whether a retry omits the request for {@code present}. */
    boolean mayDeferPresent;
    /** Whether a node has refused the flags for exceptions that the application did not request. */
    boolean avoidsExceptions;
    private final FeedOptions options;
    private final int pageSize;
    private Position position;
    private long failingSince;
    /** The same in all attempts, because a late reply is decoded by them. */
    private int exceptionFlags = UNDECIDED;
    private boolean lacksFeature;

    ChangesCall(Namespace namespace, FeedOptions options, Lane lane, int pageSize) {
        super(Wire.CHANGES, namespace.entry, namespace.timeout + SERVER_WAIT,
                Loop.time() + namespace.timeout + SERVER_WAIT);
        this.options = options;
        this.lane = lane;
        this.pageSize = pageSize;
        position = lane.position;
        failingSince = lane.failingSince;
        endsAtOtherCluster = options.has(Flag.PERSISTS);
    }

    Binding binding() {
        return binding;
    }

    static boolean keepsPosition(Status status) {
        return status == Status.BUSY || status == Status.RATE_LIMITED;
    }

    /** Returns whether the request had flags for exceptions that the reader can do without. */
    boolean hasOptionalFlags() {
        return exceptionFlags > 0 && !options.has(Flag.ALLOWS_MISSING_NODES);
    }

    /** Returns whether the call has moved to a connection on which it could not send its flags. */
    boolean lacksFeature() {
        return lacksFeature;
    }

    /** Grows to 1 s while a feed that never gives up keeps failing. */
    @Override
    protected long feedPause() {
        failingSince = failingSince < 0 ? Loop.time() : failingSince;
        long grown = options.has(Flag.PERSISTS) ? Math.min(Loop.SECOND, (Loop.time() - failingSince) / 4) : 0;
        return Math.max(super.feedPause(), grown);
    }

    private int chooseExceptionFlags(Hello server) {
        if (options.has(Flag.ALLOWS_MISSING_NODES)) {
            return EXCEPTIONS;
        }
        if (avoidsExceptions) {
            return 0;
        }
        if (binding.isLinearizable() && server.has(Hello.COORDINATION)) {
            return EXCEPTIONS | MAJORITY;
        }
        return options.has(Flag.PREFERS_EXCEPTIONS) ? EXCEPTIONS : 0;
    }

    private List<Span> spans() {
        long first = Wire.firstToken(binding.id());
        return lane.spans != null ? lane.spans : List.of(new Span(first, first + (1L << 61) - 1));
    }

    @Override
    protected long token(long hashSeed) {
        return spans().get(0).first();
    }

    @Override
    protected Source source() {
        return position.ring() == 0 ? null : new Source(position.node(), position.shard());
    }

    @Override
    protected void forgetSource() {
        position = Position.ZERO;
    }

    @Override
    protected byte[] encode(Hello server) {
        Checks.feature(server, Hello.CHANGES, "change feeds");
        Checks.items(binding, server);
        Checks.limit("prefix size", options.prefix.length, server.keySizeMax);
        Checks.require(lane.spans != null || options.since == null || options.since.covers(options.prefix),
                "the cursor was issued for another prefix");
        exceptionFlags = exceptionFlags == UNDECIDED ? chooseExceptionFlags(server) : exceptionFlags;
        if ((exceptionFlags & MAJORITY) != 0) {
            lacksFeature = !server.has(Hello.COORDINATION);
            Checks.feature(server, Hello.COORDINATION, "feeds with a majority");
        }
        List<Span> spans = spans();
        int afterSize = lane.after.length + (exceptionFlags > 0 ? MissingNodes.SIZE : 0);
        int flags = (lane.needsPresent && !lane.defersPresent ? PRESENT : 0) | exceptionFlags;
        ByteBuffer body = Wire.buffer(104 + 16 * spans.size() + options.prefix.length + afterSize)
                .putInt(binding.id()).putInt(WAIT_MS).putInt(pageSize).putShort((short) flags)
                .putShort((short) spans.size()).putShort((short) options.prefix.length)
                .putShort((short) afterSize).putInt(0);
        lane.since.encode(body);
        body.putInt(position.node()).putInt(position.shard()).putLong(position.ring()).putLong(position.offset())
                .putLong(lane.from);
        spans.forEach(span -> body.putLong(span.first()).putLong(span.last()));
        body.put(options.prefix);
        if (exceptionFlags > 0) {
            lane.since.missing().encode(body);
        }
        return body.put(lane.after).array();
    }

    @Override
    protected Object decode(int status, Reader reply) {
        MissingNodes missing = exceptionFlags > 0 ? MissingNodes.decode(reply) : MissingNodes.NONE;
        Watermark watermark = Watermark.decode(reply).with(missing);
        Position next = new Position(reply.i32(), reply.i32(), reply.i64(), reply.i64());
        long present = reply.i64();
        reply.skip(4);
        List<Span> unserved = new ArrayList<>();
        for (int count = reply.u31(); count > 0; count--) {
            unserved.add(new Span(reply.i64(), reply.i64()));
        }
        Replies.Page page = Replies.page(reply, binding.hasItems());
        page.rows().forEach(row -> Reader.check(row.kind() == Replies.VALUE || row.kind() == Replies.TOMBSTONE,
                "a page has a record of the wrong kind"));
        return new Lane.Reply(watermark, next, present, Lane.subtract(spans(), unserved), unserved, page);
    }

    @Override
    protected Lane.Reply toResult(Object answer) {
        return (Lane.Reply) answer;
    }

    @Override
    protected void beforeRetry(Status status) {
        position = keepsPosition(status) ? position : Position.ZERO;
        lane.defersPresent |= mayDeferPresent && !keepsPosition(status);
    }
}
