package annulus;

import annulus.internal.Reader;
import annulus.internal.Wire;
import java.util.ArrayList;
import java.util.List;

/** Decodes the bodies of replies. */
final class Replies {
    static final int VALUE = 1;
    static final int TOMBSTONE = 2;
    static final int GET_REPLY = 4;

    /** A SCAN reply. {@code next} and {@code after} are the place at which the next page begins. */
    record Page(List<Row> rows, boolean isLast, long next, byte[] after) { }

    record Row(int kind, Key key, Value value) { }

    private Replies() { }

    static Entry entry(Key key, int status, Reader body) {
        Entry entry = entry(key, body);
        Reader.check(entry.values().isEmpty() == (status == Wire.NOT_FOUND), "the status contradicts the values");
        return entry;
    }

    static Entry entry(Key key, Reader body) {
        long asOf = body.i64();
        int count = body.u16();
        int contextSize = body.u16();
        body.skip(2);
        body.reserved(2);
        Reader.check(count <= body.remaining() / 32, "the values are truncated");
        Value[] values = new Value[count];
        for (int i = 0; i < count; i++) {
            Version version = version(body);
            int size = body.u31();
            long expiryMs = body.i64();
            values[i] = new Value(body.bytes(size), version, expiryMs);
        }
        byte[] context = body.bytes(contextSize);
        body.finish();
        return new Entry(key, List.of(values), context, asOf);
    }

    static WriteResult written(Reader body) {
        Version version = version(body);
        int acks = body.u8();
        int primaryAcks = body.u8();
        int durableAcks = body.u8();
        body.reserved(1);
        body.skip(4);
        int contextSize = body.u16();
        body.reserved(2);
        byte[] context = body.bytes(contextSize);
        body.finish();
        return new WriteResult(version, context, acks, primaryAcks, durableAcks);
    }

    static Page page(Reader body, boolean hasItems) {
        int count = body.u31();
        int end = body.u8();
        Reader.check(end <= 1, "a page has an invalid end flag");
        body.reserved(1);
        int afterSize = body.u16();
        long next = body.i64();
        byte[] after = body.bytes(afterSize);
        List<Row> rows = new ArrayList<>();
        for (int i = 0; i < count; i++) {
            body.skip(8);
            Version version = version(body);
            int valueSize = body.u31();
            long expiryMs = body.i64();
            int keySize = body.u16();
            int kind = body.u8();
            body.reserved(1);
            Key key = Key.decode(body.bytes(keySize), hasItems);
            rows.add(new Row(kind, key, new Value(body.bytes(valueSize), version, expiryMs)));
        }
        body.finish();
        return new Page(rows, end == 1, next, after);
    }

    private static Version version(Reader body) {
        return new Version(body.i64(), body.i64(), body.i32());
    }
}
