package annulus;

import annulus.internal.Reader;
import annulus.internal.Wire;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;

/** Token ranges of a feed that are requested together. "Read a feed" in the protocol page defines the steps. */
final class Lane {
    static final int SPANS_MAX = 1024;

    /** Null before the feed's first reply, because the namespace ID can still change. */
    List<Span> spans;
    Watermark since;
    Position position = Position.ZERO;
    long from;
    byte[] after = Wire.EMPTY;
    boolean needsPresent;
    /** Whether the current request omits the flag although the lane needs it. */
    boolean defersPresent;
    boolean hasEndedPass;
    /** Whether a request is in flight, or its reply waits for the application. */
    boolean isBusy;
    /** The latest request, and why the one before it has failed. Either can be null. */
    ChangesCall call;
    NotStartedException failure;
    /** When the lane's requests began to fail, or a negative number. */
    long failingSince = -1;

    /** The pass watermark, or null between passes. */
    private Watermark pass;

    /** A range of unsigned tokens, including both ends. */
    record Span(long first, long last) { }

    record Position(int node, int shard, long ring, long offset) {
        static final Position ZERO = new Position(0, 0, 0, 0);

        boolean hasSourceOf(Position other) {
            return node == other.node && shard == other.shard && ring == other.ring;
        }
    }

    /** A CHANGES reply, in which the requested ranges are divided into {@code served} and {@code unserved}. */
    record Reply(Watermark watermark, Position position, long present, List<Span> served, List<Span> unserved,
            Replies.Page page) { }

    Lane(Watermark since, boolean needsPresent) {
        this.since = since;
        this.needsPresent = needsPresent;
    }

    /** Advances this lane by a reply, and returns the lanes that replace it. */
    List<Lane> advance(Reply reply) {
        if (since.equals(Watermark.ZERO)) {
            since = reply.watermark.withoutTimestamp();
        }
        List<Lane> lanes = divide(reply.unserved, Position.ZERO);
        needsPresent &= defersPresent;
        hasEndedPass |= reply.page.isLast();
        if (pass == null) {
            pass = reply.watermark;
            position = reply.position;
        } else {
            pass = pass.min(reply.watermark);
            position = position.hasSourceOf(reply.position) ? position : Position.ZERO;
        }
        if (reply.page.isLast()) {
            since = pass;
            pass = null;
        }
        from = reply.page.isLast() ? 0 : reply.page.next();
        after = reply.page.isLast() ? Wire.EMPTY : reply.page.after();
        lanes.addAll(divide(reply.served, position));
        return lanes;
    }

    private List<Lane> divide(List<Span> all, Position start) {
        List<Lane> lanes = new ArrayList<>();
        for (int i = 0; i < all.size(); i += SPANS_MAX) {
            Lane lane = new Lane(since, needsPresent);
            lane.spans = List.copyOf(all.subList(i, Math.min(all.size(), i + SPANS_MAX)));
            lane.position = start;
            lane.from = from;
            lane.after = after;
            lane.pass = pass;
            lane.hasEndedPass = hasEndedPass;
            lanes.add(lane);
        }
        return lanes;
    }

    boolean canMerge(Lane other) {
        return position.ring != 0 && position.hasSourceOf(other.position) && pass == null
                && other.pass == null && spans.size() + other.spans.size() <= SPANS_MAX;
    }

    void merge(Lane other) {
        List<Span> both = new ArrayList<>(spans);
        both.addAll(other.spans);
        both.sort(Comparator.comparing(Span::first, Long::compareUnsigned));
        spans = both;
        since = since.min(other.since);
        position = new Position(position.node, position.shard, position.ring,
                Watermark.min(position.offset, other.position.offset));
        needsPresent |= other.needsPresent;
    }

    /** Returns what remains of the requested ranges. Both lists must be ascending. */
    static List<Span> subtract(List<Span> requested, List<Span> unserved) {
        List<Span> served = new ArrayList<>();
        int index = 0;
        // Joining adjacent ranges first lets an unserved range cover several requested ones.
        for (Span span : joinAdjacent(requested)) {
            long first = span.first;
            boolean hasRest = true;
            while (hasRest && index < unserved.size() && isOrdered(unserved.get(index).first, span.last)) {
                Span gap = unserved.get(index++);
                Reader.check(isOrdered(first, gap.first) && isOrdered(gap.first, gap.last)
                        && isOrdered(gap.last, span.last), "an unserved range was not requested");
                if (first != gap.first) {
                    served.add(new Span(first, gap.first - 1));
                }
                first = gap.last + 1;
                hasRest = gap.last != span.last;
            }
            if (hasRest) {
                served.add(new Span(first, span.last));
            }
        }
        Reader.check(index == unserved.size(), "an unserved range was not requested");
        return served;
    }

    private static List<Span> joinAdjacent(List<Span> spans) {
        List<Span> joined = new ArrayList<>();
        for (Span span : spans) {
            boolean isAdjacent = !joined.isEmpty() && joined.get(joined.size() - 1).last + 1 == span.first;
            joined.add(isAdjacent ? new Span(joined.remove(joined.size() - 1).first, span.last) : span);
        }
        return joined;
    }

    private static boolean isOrdered(long low, long high) {
        return Long.compareUnsigned(low, high) <= 0;
    }
}
