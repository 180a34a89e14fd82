package annulus;

import annulus.internal.Reader;
import java.nio.ByteBuffer;
import java.util.Collection;
import java.util.List;
import java.util.stream.Stream;

/** The exceptions of a watermark: the reader has every write up to the timestamp that none of the nodes coordinated. */
record MissingNodes(long timestamp, List<Integer> ids) {
    static final MissingNodes NONE = new MissingNodes(0, List.of());
    static final int SIZE = 40;

    private static final int COUNT_MAX = 8;

    /** Claims no writes if there are too many nodes to name. */
    static MissingNodes of(long timestamp, Collection<Integer> ids, Collection<Integer> more) {
        if (ids.isEmpty() && more.isEmpty()) {
            return NONE;
        }
        List<Integer> all = Stream.concat(ids.stream(), more.stream()).filter(id -> id != 0).distinct()
                .sorted(Integer::compareUnsigned).toList();
        return new MissingNodes(all.isEmpty() || all.size() > COUNT_MAX ? 0 : timestamp,
                all.subList(0, Math.min(all.size(), COUNT_MAX)));
    }

    static MissingNodes decode(Reader body) {
        return of(body.i64(), Stream.generate(body::i32).limit(COUNT_MAX).toList(), List.of());
    }

    void encode(ByteBuffer body) {
        body.putLong(timestamp);
        for (int i = 0; i < COUNT_MAX; i++) {
            body.putInt(i < ids.size() ? ids.get(i) : 0);
        }
    }
}
