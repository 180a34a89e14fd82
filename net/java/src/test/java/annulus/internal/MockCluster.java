package annulus.internal;

import static annulus.internal.Loop.MS;
import static java.nio.charset.StandardCharsets.UTF_8;

import annulus.Status;
import java.io.EOFException;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.ByteBuffer;
import java.nio.channels.SelectableChannel;
import java.nio.channels.SelectionKey;
import java.nio.channels.Selector;
import java.nio.channels.spi.AbstractSelectionKey;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.List;

/** Runs an engine against the nodes 0 to 2 in simulated time, without threads or sockets. The test writes replies. */
public final class MockCluster {
    public static final long STEP = MS / 4;

    private static final List<String> ADDRESSES = List.of("127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3");
    private static final List<String> NAMESPACES = List.of("lww", "siblings", "linearizable");

    public final Engine engine = new Engine(Login.parse(ADDRESSES.get(0), null), null);
    public final Settings settings = new Settings();
    /** The requests other than HELLO and PING. */
    public final ArrayDeque<Received> received = new ArrayDeque<>();
    /** A paused node neither reads nor sends. A dead node closes all its connections. */
    public final boolean[] isPaused = new boolean[3];
    public final boolean[] isDead = new boolean[3];

    private final Loop loop = engine.loop;
    private final List<Link> links = new ArrayList<>();
    private boolean isAnotherCluster;
    private long wallLead;
    private long uptimeLead;

    /** All keys have the same replicas, in the order of the nodes. With two shards, only lww keys are on shard 0. */
    public static final class Settings {
        public boolean hasHedging = true;
        public boolean hasCoordination;
        public int replicas = 3;
        public int localNodes = 3;
        public int shards = 1;
        public int window = 1024;
        public int hedgeDelayMs;
    }

    /** A GET, PUT or DELETE. The two halves of ONCE are also the floor and the cap. */
    public record Fields(int verb, int flags, long client, long number) {
        public long floor() {
            return client;
        }

        public long cap() {
            return number;
        }

        public String hedgeFlags() {
            return (((flags & 1 << 12) != 0 ? "REPEATED " : "") + ((flags & 1 << 13) != 0 ? "DIRECT " : "")
                    + ((flags & 1 << 14) != 0 ? "BOUNDS" : "")).trim();
        }
    }

    public final class Received {
        public final int node;
        /** Whether it has the flag HEDGED. */
        public final boolean isMarked;
        public final List<Fields> entries = new ArrayList<>();

        public final int opcode;
        public final ByteBuffer bytes;

        private final Link link;
        private final int id;

        private Received(Link link, byte[] request) {
            Reader body = new Reader(request);
            bytes = Wire.buffer(request.length).put(request);
            this.link = link;
            node = link.node;
            isMarked = (link.in.flags & Wire.HEDGED) != 0;
            id = link.in.id;
            opcode = link.in.opcode;
            body.skip(opcode == Wire.BATCH ? 8 : 0);
            if (opcode == Wire.CHANGES) {
                // A WATCH has the reply of a GET.
                body.skip(body.remaining());
                entries.add(new Fields(Wire.GET, 0, 0, 0));
            }
            while (opcode != Wire.SCAN && body.remaining() > 0) {
                body.skip(7);
                int verb = body.u8();
                int flags = body.u16();
                int size = body.u16() + body.i32();
                body.skip(((flags & 32) != 0 ? 20 : 0) + ((flags & 64) != 0 ? 8 : 0));
                boolean hasOnce = (flags & 256) != 0;
                entries.add(new Fields(verb, flags, hasOnce ? body.i64() : 0, hasOnce ? body.i64() : 0));
                body.skip(size);
            }
        }

        public Fields fields() {
            return entries.get(0);
        }

        /** Replies as a healthy node does. */
        public void serve() {
            boolean hasBounds = opcode != Wire.SCAN && fields().hedgeFlags().equals("BOUNDS");
            long stamp = Math.max(timestamp(), hasBounds ? fields().floor() + 1 : 0);
            if (hasBounds && Long.compareUnsigned(stamp, fields().cap()) > 0) {
                fail(Wire.PAST_CAP, 0, stamp);
            } else {
                answer(Wire.OK, stamp);
            }
        }

        public void answer(int status, long stamp) {
            ByteBuffer batch = Wire.buffer(8 + 100 * entries.size()).putLong(entries.size());
            // An empty last page, unless there are entries.
            byte[] body = Wire.buffer(16).putInt(0).putInt(1).array();
            for (int i = 0; i < entries.size(); i++) {
                int verb = entries.get(i).verb;
                body = verb == Wire.GET ? Vectors.body("get-reply") : Wire.buffer(32).putLong(stamp).array();
                batch.putInt(i).putInt(body.length).putInt(status | verb << 16).put(body);
            }
            link.reply(id, opcode, status, opcode == Wire.BATCH ? written(batch) : body);
        }

        public void reply(int status, byte[] body) {
            link.reply(id, opcode, status, body);
        }

        public boolean sharesConnectionWith(Received other) {
            return link == other.link;
        }

        public void answerAbsent() {
            link.reply(id, opcode, Wire.NOT_FOUND, new byte[16]);
        }

        public void fail(int status, int retryAfterMs, long detail) {
            link.reply(id, opcode, status, Wire.buffer(16).putLong(retryAfterMs).putLong(detail).array());
        }
    }

    public MockCluster() {
        try {
            loop.selector.close();
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
        engine.cluster.opener = (connection, attempt) -> links.add(new Link(connection));
        engine.clock.wall = () -> Loop.time() + wallLead;
        engine.clock.uptime = () -> Loop.time() + uptimeLead;
    }

    /** Connects if necessary. A namespace is named after its mode, or is {@code items}. */
    public Catalog.Entry namespace(String name) {
        run(MS);
        return engine.catalog.find(name);
    }

    public long now() {
        return loop.now;
    }

    public long timestamp() {
        return 1_000_000_000 + loop.now / 1000 << 12;
    }

    /** Advances the wall clock and the uptime against the monotonic clock. */
    public void jump(long wall, long uptime) {
        wallLead += wall;
        uptimeLead += uptime;
    }

    public void replaceByAnotherCluster() {
        isAnotherCluster = true;
        List.copyOf(links).forEach(link -> link.connection.close(Failure.local("replaced")));
    }

    public void removeUptime() {
        engine.clock.uptime = () -> BootClock.UNKNOWN;
    }

    public int connectionCount() {
        return links.size();
    }

    public void run(long duration) {
        for (long end = loop.now + duration; loop.now < end;) {
            advance(STEP);
        }
    }

    /** Runs one iteration of the loop after the given time. */
    public void advance(long duration) {
        loop.selectedAt = loop.now;
        List.copyOf(links).forEach(Link::deliver);
        loop.callbacks.runHere();
        loop.now += duration;
        loop.runTasks();
        loop.runTimers();
        engine.poll();
        links.forEach(Link::serve);
    }

    static byte[] hello(int node, int shard, List<String> addresses, Settings settings, long wallUs) {
        int replicas = Math.min(settings.replicas, addresses.size());
        ByteBuffer body = Wire.buffer(1024).put(Vectors.body("hello-reply"), 0, 96).putShort(10, (short) 3)
                .putInt(12, settings.shards).putInt(16, shard).putInt(20, node)
                .putLong(24, Hello.ONCE | Hello.ITEMS | Hello.ADD | Hello.WATCH | Hello.GROWTH | Hello.CHANGES
                        | (settings.hasHedging ? Hello.HEDGE | Hello.HEDGED : 0)
                        | (settings.hasCoordination ? Hello.COORDINATION : 0))
                .putLong(56, 1).putLong(64, wallUs).putInt(2).putShort((short) addresses.size()).putShort((short) 4);
        for (int run = 0; run < 2; run++) {
            body.putInt(run == 0 ? 1 : 7).putInt(replicas);
            for (int i = 0; i < replicas; i++) {
                body.putInt(i).putInt(run % settings.shards);
            }
        }
        for (int i = 0; i < addresses.size(); i++) {
            putText(body.putInt(i).putInt(settings.shards), addresses.get(i));
        }
        for (short mode = 0; mode < 3; mode++) {
            putText(body.putInt(mode).putShort(mode), NAMESPACES.get(mode));
        }
        putText(body.putInt(0x80000008).putShort((short) 0), "items");
        body.putInt(36).putLong(1L << 45).putInt(512).put(new byte[20]).putInt(settings.hedgeDelayMs * 1000);
        for (int i = 0; i < addresses.size(); i++) {
            putText(body, i < settings.localNodes ? "near" : "far");
            putText(body, "rack");
        }
        return written(body);
    }

    private static void putText(ByteBuffer body, String text) {
        body.putShort((short) text.length()).put(text.getBytes(UTF_8));
    }

    private static byte[] written(ByteBuffer body) {
        return new Reader(body.array()).bytes(body.position());
    }

    /** The client's transport, and the server's end of it. */
    private final class Link extends Transport {
        private final Connection connection;
        private final int node;
        private final FrameReader in = new FrameReader(0);
        private final FrameWriter out = new FrameWriter(0);
        private final SelectionKey key = new ReadableKey();

        Link(Connection connection) {
            super(null);
            this.connection = connection;
            node = connection.address.port() - 1;
            in.knownFlags |= Wire.HEDGED;
            connection.start(this, key, engine.login);
        }

        @Override
        boolean write(ByteBuffer source) {
            in.space().put(source);
            return true;
        }

        @Override
        boolean read(ByteBuffer target) throws IOException {
            if (isDead[node]) {
                throw new EOFException();
            }
            out.writeTo(new Transport(null) {
                @Override
                boolean write(ByteBuffer source) {
                    target.put(source);
                    return true;
                }
            });
            return false;
        }

        void deliver() {
            if (connection.state == Connection.State.CLOSED) {
                links.remove(this);
            } else if (isDead[node] || !isPaused[node] && out.pending() > 0) {
                connection.onReady(key);
            }
        }

        void serve() {
            for (Reader body = isPaused[node] || isDead[node] ? null : in.next(); body != null; body = in.next()) {
                if (isAnotherCluster) {
                    out.append(0, 0, Status.WRONG_CLUSTER.code(), Wire.CLOSE, 0, new byte[16]);
                } else if (in.opcode == Wire.HELLO) {
                    reply(in.id, in.opcode, Wire.OK,
                            hello(node, Math.max(0, connection.shard), ADDRESSES, settings, timestamp() >> 12));
                } else if (in.opcode == Wire.PING) {
                    reply(in.id, in.opcode, Wire.OK, Wire.EMPTY);
                } else {
                    received.add(new Received(this, body.bytes(body.remaining())));
                }
            }
        }

        void reply(int id, int opcode, int status, byte[] body) {
            out.append(id, settings.window, status, opcode | Wire.REPLY, 0, body);
        }
    }

    private static final class ReadableKey extends AbstractSelectionKey {
        @Override
        public SelectableChannel channel() {
            return null;
        }

        @Override
        public Selector selector() {
            return null;
        }

        @Override
        public int interestOps() {
            return OP_READ;
        }

        @Override
        public SelectionKey interestOps(int operations) {
            return this;
        }

        @Override
        public int readyOps() {
            return OP_READ;
        }
    }
}
