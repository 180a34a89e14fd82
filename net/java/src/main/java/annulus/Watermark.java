package annulus;

import annulus.internal.Reader;
import java.nio.ByteBuffer;

/** How far a reader of a change feed has come. */
record Watermark(long clusterLow, long clusterHigh, long feed, long generation, long timestamp, int namespace,
        MissingNodes missing) {
    static final Watermark ZERO = new Watermark(0, 0, 0, 0, 0, 0);

    Watermark(long clusterLow, long clusterHigh, long feed, long generation, long timestamp, int namespace) {
        this(clusterLow, clusterHigh, feed, generation, timestamp, namespace, MissingNodes.NONE);
    }

    static Watermark decode(Reader body) {
        Watermark watermark = new Watermark(body.i64(), body.i64(), body.i64(), body.i64(), body.i64(), body.i32());
        body.reserved(4);
        return watermark;
    }

    void encode(ByteBuffer body) {
        body.putLong(clusterLow).putLong(clusterHigh).putLong(feed).putLong(generation).putLong(timestamp)
                .putInt(namespace).putInt(0);
    }

    Watermark withoutTimestamp() {
        return new Watermark(clusterLow, clusterHigh, feed, generation, 0, namespace);
    }

    Watermark min(Watermark other) {
        return new Watermark(clusterLow, clusterHigh, feed, min(generation, other.generation),
                min(timestamp, other.timestamp), namespace,
                MissingNodes.of(min(reach(), other.reach()), missing.ids(), other.missing.ids()));
    }

    Watermark with(MissingNodes nodes) {
        return new Watermark(clusterLow, clusterHigh, feed, generation, timestamp, namespace, nodes);
    }

    /** Returns the timestamp up to which the reader has the writes of the nodes that are not missing. */
    long reach() {
        return Long.compareUnsigned(timestamp, missing.timestamp()) >= 0 ? timestamp : missing.timestamp();
    }

    /** Converts a timestamp to microseconds since the protocol's epoch. */
    static long toMicros(long timestamp) {
        return timestamp >>> 12;
    }

    /** Compares unsigned numbers. */
    static long min(long left, long right) {
        return Long.compareUnsigned(left, right) <= 0 ? left : right;
    }
}
