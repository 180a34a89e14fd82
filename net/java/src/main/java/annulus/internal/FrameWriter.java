package annulus.internal;

import static annulus.internal.Wire.BODY_SIZE_MAX;
import static annulus.internal.Wire.HEADER_SIZE;
import static annulus.internal.Wire.putInt;

import java.io.IOException;
import java.nio.ByteBuffer;
import java.util.zip.CRC32C;

/** Collects the frames of many requests, so that one system call sends them. */
final class FrameWriter {
    private static final int PIECE_SIZE_MAX = BODY_SIZE_MAX - 8;
    /** The JDK copies all offered bytes on each write, so a large message is offered in parts. */
    private static final int WRITE_SIZE_MAX = 256 << 10;

    private final CRC32C crc = new CRC32C();
    private ByteBuffer buffer = ByteBuffer.allocate(4096);
    private int start;
    private int end;
    /** The low 32 bits of the stream position. */
    private int position;

    FrameWriter(int position) {
        this.position = position;
    }

    int pending() {
        return end - start;
    }

    /** Appends a request, in slices if it is large. */
    void append(int id, int time, int hint, int opcode, int flags, byte[] body) {
        reserve(body.length + (body.length / PIECE_SIZE_MAX + 1) * (HEADER_SIZE + 8));
        byte[] out = buffer.array();
        int word = hint | opcode << 16 | flags << 24;
        if (body.length <= BODY_SIZE_MAX) {
            System.arraycopy(body, 0, out, end + HEADER_SIZE, body.length);
            seal(out, body.length, id, time, word);
            return;
        }
        for (int offset = 0; offset < body.length; offset += PIECE_SIZE_MAX) {
            int size = Math.min(PIECE_SIZE_MAX, body.length - offset);
            putInt(out, end + HEADER_SIZE, body.length);
            putInt(out, end + HEADER_SIZE + 4, offset);
            System.arraycopy(body, offset, out, end + HEADER_SIZE + 8, size);
            seal(out, size + 8, id, time, word | Wire.SLICE << 24);
        }
    }

    /** Writes as much as the transport accepts, and returns whether that was everything. */
    boolean writeTo(Transport transport) throws IOException {
        do {
            buffer.limit(Math.min(end, start + WRITE_SIZE_MAX)).position(start);
            boolean isWritten = transport.write(buffer);
            start = buffer.position();
            if (!isWritten) {
                return false;
            }
        } while (start < end);
        start = 0;
        end = 0;
        if (buffer.capacity() > WRITE_SIZE_MAX) {
            buffer = ByteBuffer.allocate(4096);
        }
        return true;
    }

    private void reserve(int size) {
        if (buffer.capacity() - end < size) {
            ByteBuffer next = ByteBuffer.allocate(Math.max(4096, 2 * pending() + size));
            buffer = next.put(buffer.array(), start, pending());
            end -= start;
            start = 0;
        }
    }

    private void seal(byte[] out, int size, int id, int time, int word) {
        putInt(out, end, size);
        putInt(out, end + 4, id);
        putInt(out, end + 8, time);
        putInt(out, end + 12, word);
        putInt(out, end + 16, checksum(out, end + HEADER_SIZE, size));
        putInt(out, end + 20, position);
        putInt(out, end + 20, checksum(out, end, HEADER_SIZE));
        end += HEADER_SIZE + size;
        position += HEADER_SIZE + size;
    }

    private int checksum(byte[] bytes, int at, int size) {
        crc.reset();
        crc.update(bytes, at, size);
        return (int) crc.getValue();
    }
}
