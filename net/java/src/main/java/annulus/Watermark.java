package annulus;

import annulus.internal.Reader;
import java.nio.ByteBuffer;

/** How far a reader of a change feed has come. */
record Watermark(long clusterLow, long clusterHigh, long feed, long generation, long timestamp, int namespace) {
    static final Watermark ZERO = new Watermark(0, 0, 0, 0, 0, 0);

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
                min(timestamp, other.timestamp), namespace);
    }

    /** Compares unsigned numbers. */
    static long min(long left, long right) {
        return Long.compareUnsigned(left, right) <= 0 ? left : right;
    }
}
