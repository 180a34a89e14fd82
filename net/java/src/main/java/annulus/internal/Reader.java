package annulus.internal;

import java.nio.charset.StandardCharsets;
import java.util.Arrays;

/** Reads fields from a server's bytes. Every size is checked against the bytes present before anything is allocated. */
public final class Reader {
    private final byte[] bytes;
    private final int end;
    private int at;

    public Reader(byte[] bytes) {
        this(bytes, 0, bytes.length);
    }

    Reader(byte[] bytes, int at, int size) {
        this.bytes = bytes;
        this.at = at;
        this.end = at + size;
    }

    public static void check(boolean isValid, String reason) {
        if (!isValid) {
            throw new MalformedException(reason);
        }
    }

    public int remaining() {
        return end - at;
    }

    public int u8() {
        return bytes[skip(1)] & 0xff;
    }

    public int u16() {
        return u8() | u8() << 8;
    }

    public int i32() {
        return Wire.getInt(bytes, skip(4));
    }

    /** Reads an unsigned 32-bit number, and reduces it to at most {@code Integer.MAX_VALUE}. */
    public int u31() {
        int value = i32();
        return value < 0 ? Integer.MAX_VALUE : value;
    }

    public long i64() {
        return Wire.getLong(bytes, skip(8));
    }

    public byte[] bytes(int size) {
        int start = skip(size);
        return size == 0 ? Wire.EMPTY : Arrays.copyOfRange(bytes, start, at);
    }

    public Reader slice(int size) {
        return new Reader(bytes, skip(size), size);
    }

    /** Advances by {@code size} bytes, and returns the offset of the first. */
    public int skip(int size) {
        check(size >= 0 && size <= end - at, "a message is truncated");
        at += size;
        return at - size;
    }

    public void reserved(int size) {
        for (int i = 0; i < size; i++) {
            check(u8() == 0, "a reserved byte is not zero");
        }
    }

    public void finish() {
        check(at == end, "a message has trailing bytes");
    }

    String text(int size) {
        return new String(bytes, skip(size), size, StandardCharsets.UTF_8);
    }

    void copyTo(byte[] target, int offset) {
        int size = remaining();
        System.arraycopy(bytes, skip(size), target, offset, size);
    }
}
