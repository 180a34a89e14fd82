package annulus.ycsb;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import site.ycsb.ByteArrayByteIterator;
import site.ycsb.ByteIterator;

/** The value of a record: the name and the content of each field, each preceded by its size in four bytes. */
final class Fields {
    private Fields() { }

    /** Consumes the iterators. */
    static byte[] encode(Map<String, ByteIterator> fields) {
        List<byte[]> parts = new ArrayList<>();
        fields.forEach((name, content) -> {
            parts.add(name.getBytes(UTF_8));
            parts.add(content.toArray());
        });
        ByteBuffer value = ByteBuffer.allocate(parts.stream().mapToInt(part -> Integer.BYTES + part.length).sum());
        parts.forEach(part -> value.putInt(part.length).put(part));
        return value.array();
    }

    /** Returns the wanted fields, or with null all. */
    static HashMap<String, ByteIterator> decode(byte[] value, Set<String> wanted) {
        HashMap<String, ByteIterator> fields = new HashMap<>();
        for (ByteBuffer rest = ByteBuffer.wrap(value); rest.hasRemaining();) {
            String name = new String(takePart(rest), UTF_8);
            byte[] content = takePart(rest);
            if (wanted == null || wanted.contains(name)) {
                fields.put(name, new ByteArrayByteIterator(content));
            }
        }
        return fields;
    }

    static byte[] merge(byte[] value, byte[] changes) {
        Map<String, ByteIterator> fields = decode(value, null);
        fields.putAll(decode(changes, null));
        return encode(fields);
    }

    private static byte[] takePart(ByteBuffer rest) {
        int size = rest.remaining() < Integer.BYTES ? -1 : rest.getInt();
        if (size < 0 || size > rest.remaining()) {
            throw new IllegalArgumentException("the value is not a YCSB record; load the records again");
        }
        byte[] part = new byte[size];
        rest.get(part);
        return part;
    }
}
