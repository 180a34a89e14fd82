package annulus.internal;

import static annulus.internal.Wire.HEADER_SIZE;
import static annulus.internal.Wire.getInt;

import java.nio.ByteBuffer;
import java.util.zip.CRC32C;

/** Splits received bytes into verified frames. The fields describe the frame that {@link #next} returned last. */
final class FrameReader {
    int id;
    int window;
    int status;
    int opcode;
    int flags;
    /** Those of replies, unless a test reads requests. */
    int knownFlags = Wire.SLICE | Wire.OLD_MAP | Wire.HOT;

    /** Holds an incomplete frame and at least one more TLS record. */
    private final ByteBuffer buffer = ByteBuffer.allocate(64 << 10);
    private final CRC32C crc = new CRC32C();
    private int start;
    /** The low 32 bits of the stream position. */
    private int position;

    FrameReader(int position) {
        this.position = position;
    }

    /** Returns the buffer to receive into. This invalidates the bodies of earlier frames. */
    ByteBuffer space() {
        if (start > 0) {
            buffer.flip().position(start).compact();
            start = 0;
        }
        return buffer;
    }

    /** Returns the body of the next frame, or null if the frame is incomplete. */
    Reader next() {
        byte[] in = buffer.array();
        int available = buffer.position() - start - HEADER_SIZE;
        if (available < 0) {
            return null;
        }
        int expected = getInt(in, start + 20);
        Wire.putInt(in, start + 20, position);
        Reader.check(checksum(in, start, HEADER_SIZE) == expected, "wrong header checksum");
        Wire.putInt(in, start + 20, expected);
        int size = getInt(in, start);
        Reader.check(size >= 0 && size <= Wire.BODY_SIZE_MAX, "a frame is too large");
        if (available < size) {
            return null;
        }
        Reader.check(checksum(in, start + HEADER_SIZE, size) == getInt(in, start + 16), "wrong body checksum");
        id = getInt(in, start + 4);
        window = getInt(in, start + 8);
        int word = getInt(in, start + 12);
        status = word & 0xffff;
        opcode = word >>> 16 & 0xff;
        flags = word >>> 24;
        Reader.check((flags & ~knownFlags) == 0, "unknown frame flag");
        start += HEADER_SIZE + size;
        position += HEADER_SIZE + size;
        return new Reader(in, start - size, size);
    }

    private int checksum(byte[] bytes, int at, int size) {
        crc.reset();
        crc.update(bytes, at, size);
        return (int) crc.getValue();
    }
}
