package annulus.internal;

import java.io.EOFException;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.channels.ByteChannel;

/** A byte stream without encryption. {@link TlsTransport} adds TLS. */
class Transport {
    private final ByteChannel channel;

    Transport(ByteChannel channel) {
        this.channel = channel;
    }

    /** Receives the available bytes. Returns true if the caller must read again without waiting for the socket. */
    boolean read(ByteBuffer target) throws IOException {
        if (channel.read(target) < 0) {
            throw new EOFException("the server closed the connection");
        }
        return false;
    }

    /** Returns false if the socket is full. The caller must then write again, even if the source is empty. */
    boolean write(ByteBuffer source) throws IOException {
        if (source.hasRemaining()) {
            channel.write(source);
        }
        return !source.hasRemaining();
    }
}
