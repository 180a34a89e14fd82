package annulus.internal;

import java.io.EOFException;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.channels.ByteChannel;
import javax.net.ssl.SSLEngine;
import javax.net.ssl.SSLEngineResult;
import javax.net.ssl.SSLEngineResult.HandshakeStatus;
import javax.net.ssl.SSLEngineResult.Status;
import javax.net.ssl.SSLException;

/** A byte stream inside TLS. */
final class TlsTransport extends Transport {
    private final SSLEngine engine;
    /** Both buffers contain records between their position and limit. */
    private final ByteBuffer in;
    private final ByteBuffer out;
    private boolean mayHaveRecord;

    /** Completes the handshake. The channel must be in blocking mode meanwhile. */
    TlsTransport(ByteChannel channel, SSLEngine engine) throws IOException {
        super(channel);
        this.engine = engine;
        in = ByteBuffer.allocate(2 * engine.getSession().getPacketBufferSize()).flip();
        out = ByteBuffer.allocate(in.capacity()).flip();
        ByteBuffer early = ByteBuffer.allocate(engine.getSession().getApplicationBufferSize());
        engine.beginHandshake();
        while (engine.getHandshakeStatus() != HandshakeStatus.NOT_HANDSHAKING) {
            if (engine.getHandshakeStatus() == HandshakeStatus.NEED_WRAP) {
                write(ByteBuffer.allocate(0));
            } else if (check(engine.unwrap(in, early)) == Status.BUFFER_UNDERFLOW) {
                receive();
            } else if (early.position() > 0) {
                throw new SSLException("the server sent data during the handshake");
            }
        }
    }

    /** Decrypts one record at a time, so that the records before a close_notify reach the caller. */
    @Override
    boolean read(ByteBuffer target) throws IOException {
        if (!mayHaveRecord) {
            receive();
        }
        mayHaveRecord = check(engine.unwrap(in, target)) == Status.OK && in.hasRemaining();
        return mayHaveRecord;
    }

    @Override
    boolean write(ByteBuffer source) throws IOException {
        while (super.write(out)) {
            if (!source.hasRemaining() && engine.getHandshakeStatus() != HandshakeStatus.NEED_WRAP) {
                return true;
            }
            check(engine.wrap(source, out.clear()));
            out.flip();
        }
        return false;
    }

    private void receive() throws IOException {
        super.read(in.compact());
        in.flip();
    }

    private Status check(SSLEngineResult result) throws IOException {
        if (result.getStatus() == Status.CLOSED) {
            throw new EOFException("the server closed the connection");
        }
        if (result.getStatus() == Status.BUFFER_OVERFLOW) {
            throw new SSLException("a TLS record is too large");
        }
        for (Runnable task = engine.getDelegatedTask(); task != null; task = engine.getDelegatedTask()) {
            task.run();
        }
        return result.getStatus();
    }
}
