package annulus;

import annulus.internal.Reader;
import annulus.internal.Wire;
import java.nio.ByteBuffer;
import java.util.HexFormat;
import java.util.List;
import java.util.stream.Stream;
import java.util.zip.CRC32C;

/** A position in a change feed. Store it as {@linkplain #toString text}, which all drivers accept. */
public final class Cursor {
    final Watermark watermark;

    private final int prefixChecksum;

    Cursor(Watermark watermark, byte[] prefix) {
        this(watermark, checksum(prefix, prefix.length));
    }

    private Cursor(Watermark watermark, int prefixChecksum) {
        this.watermark = watermark;
        this.prefixChecksum = prefixChecksum;
    }

    /**
     * Parses the text of a cursor.
     *
     * @throws IllegalArgumentException if the text is not a cursor, or is damaged
     */
    public static Cursor parse(String text) {
        String[] parts = text.strip().split("-", 3);
        if (parts.length < 2 || parts[1].length() != 88) {
            throw new IllegalArgumentException("invalid cursor: expected a timestamp, `-` and 88 hexadecimal digits");
        }
        long timestamp = Long.parseUnsignedLong(parts[0], 16);
        Reader in = new Reader(HexFormat.of().parseHex(parts[1]));
        Watermark watermark = new Watermark(in.i64(), in.i64(), in.i64(), in.i64(), timestamp, in.i32());
        Cursor cursor = new Cursor(watermark, in.i32());
        if (timestamp == 0 || !cursor.digits().equalsIgnoreCase(parts[1])) {
            throw new IllegalArgumentException("invalid cursor: the checksum is wrong");
        }
        return parts.length < 3 ? cursor : cursor.withSuffix("-" + parts[2]);
    }

    /**
     * Returns the nodes that the feed has not waited for. The reader may lack their writes, but only with
     * {@link FeedOptions#allowMissingNodes} can those be acknowledged writes.
     */
    public List<Integer> missingNodes() {
        return watermark.missing().ids();
    }

    /** Ignores text that it cannot verify. The reader then only receives some changes again. */
    private Cursor withSuffix(String text) {
        if (!text.matches("-[0-9a-f]{1,16}-\\d{1,9}(\\.\\d{1,9}){0,7}-[0-9a-f]{8}")) {
            return this;
        }
        String[] parts = text.split("-");
        List<Integer> ids = Stream.of(parts[2].split("\\.")).map(Integer::valueOf).toList();
        MissingNodes missing = MissingNodes.of(Long.parseUnsignedLong(parts[1], 16), ids, List.of());
        Cursor cursor = new Cursor(watermark.with(missing), prefixChecksum);
        return cursor.suffix().equals(text) ? cursor : this;
    }

    private String suffix() {
        if (missingNodes().isEmpty()) {
            return "";
        }
        String text = "-" + Long.toHexString(watermark.reach()) + "-"
                + String.join(".", missingNodes().stream().map(Integer::toUnsignedString).toList());
        CRC32C crc = new CRC32C();
        crc.update(HexFormat.of().parseHex(digits()));
        crc.update(Checks.utf8(text, "cursor"));
        return text + "-" + HexFormat.of().toHexDigits((int) crc.getValue());
    }

    /** Returns the {@linkplain Version#timestamp timestamp} up to which the reader has every key's last write. */
    public long timestamp() {
        return watermark.timestamp();
    }

    /** Returns whether the prefix begins with the one for which the cursor was issued. */
    boolean covers(byte[] prefix) {
        for (int size = 0; size <= prefix.length; size++) {
            if (checksum(prefix, size) == prefixChecksum) {
                return true;
            }
        }
        return false;
    }

    private String digits() {
        ByteBuffer bytes = Wire.buffer(52).putLong(watermark.timestamp()).putLong(watermark.clusterLow())
                .putLong(watermark.clusterHigh()).putLong(watermark.feed()).putLong(watermark.generation())
                .putInt(watermark.namespace()).putInt(prefixChecksum);
        return HexFormat.of().formatHex(bytes.putInt(checksum(bytes.array(), 48)).array(), 8, 52);
    }

    private static int checksum(byte[] bytes, int size) {
        CRC32C crc = new CRC32C();
        crc.update(bytes, 0, size);
        return (int) crc.getValue();
    }

    @Override
    public boolean equals(Object other) {
        return other instanceof Cursor cursor && watermark.equals(cursor.watermark)
                && prefixChecksum == cursor.prefixChecksum;
    }

    @Override
    public int hashCode() {
        return watermark.hashCode();
    }

    /** Returns the text that {@link #parse} accepts. */
    @Override
    public String toString() {
        return Long.toHexString(watermark.timestamp()) + "-" + digits() + suffix();
    }
}
