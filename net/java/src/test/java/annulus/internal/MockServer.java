package annulus.internal;

import annulus.Status;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.nio.ByteBuffer;
import java.nio.channels.ServerSocketChannel;
import java.nio.channels.SocketChannel;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicInteger;

/** A node with one shard that answers plain gets and puts from the vectors. The conformance kit tests the rules. */
public final class MockServer implements AutoCloseable {
    private static final byte[] BUSY = new byte[16];

    /** The keys of the received gets and puts. A key that begins with {@code held} is never answered. */
    public final BlockingQueue<String> received = new LinkedBlockingQueue<>();

    /** How long the next reply to the key {@code busy} is delayed. That key always receives BUSY. */
    public final AtomicInteger busyDelayMs = new AtomicInteger();

    private final ServerSocketChannel listener = ServerSocketChannel.open();
    private volatile byte[] hello = hello();
    private volatile boolean answersHeldKeys;

    public MockServer() throws IOException {
        listener.bind(new InetSocketAddress("127.0.0.1", 0));
        Thread thread = new Thread(this::accept, "mock");
        thread.setDaemon(true);
        thread.start();
    }

    public String address() {
        return "127.0.0.1:" + listener.socket().getLocalPort();
    }

    /** Forms a cluster with hedging. This node becomes the second replica of all keys, and answers held keys too. */
    public void join(MockServer first) {
        List<String> addresses = List.of(first.address(), address());
        first.hello = MockCluster.hello(0, 0, addresses, new MockCluster.Settings(), 0);
        hello = MockCluster.hello(1, 0, addresses, new MockCluster.Settings(), 0);
        answersHeldKeys = true;
    }

    @Override
    public void close() throws IOException {
        listener.close();
    }

    private void accept() {
        while (listener.isOpen()) {
            try (SocketChannel channel = listener.accept()) {
                serve(new Transport(channel));
            } catch (IOException | InterruptedException ignored) {
                // The client has disconnected, or the test has ended.
            }
        }
    }

    private void serve(Transport transport) throws IOException, InterruptedException {
        FrameReader in = new FrameReader(0);
        in.knownFlags |= Wire.HEDGED;
        FrameWriter out = new FrameWriter(0);
        while (true) {
            transport.read(in.space());
            for (Reader body = in.next(); body != null; body = in.next()) {
                byte[] reply = in.opcode == Wire.HELLO ? hello
                        : in.opcode == Wire.PING ? Wire.EMPTY : answer(in, body);
                if (reply == BUSY) {
                    Thread.sleep(busyDelayMs.getAndSet(0));
                    out.append(in.id, 1024, Status.BUSY.code(), in.opcode | Wire.REPLY, 0, reply);
                } else if (reply != null) {
                    out.append(in.id, 1024, Wire.OK, in.opcode | Wire.REPLY, 0, reply);
                }
            }
            out.writeTo(transport);
        }
    }

    private byte[] answer(FrameReader in, Reader body) {
        body.skip(10);
        int keySize = body.u16();
        int valueSize = body.i32();
        body.skip(body.remaining() - keySize - valueSize);
        String key = body.text(keySize);
        received.add(key);
        if (key.equals("busy")) {
            return BUSY;
        }
        return key.startsWith("held") && !answersHeldKeys ? null
                : Vectors.body(in.opcode == Wire.GET ? "get-reply" : "put-reply");
    }

    /** Returns the vectors' reply without the map and the nodes, so that the client dials no other address. */
    private static byte[] hello() {
        ByteBuffer body = Wire.buffer(119).put(Vectors.body("hello-reply"), 0, 96).putInt(12, 1);
        return body.putInt(0).putShort((short) 0).putShort((short) 1).putInt(1).putShort((short) 0).putShort((short) 7)
                .put("default".getBytes(StandardCharsets.UTF_8)).array();
    }
}
