package annulus.internal;

import static annulus.internal.Loop.MS;
import static annulus.internal.Loop.SECOND;
import static annulus.internal.Wire.HEADER_SIZE;

import annulus.Status;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.channels.SelectionKey;
import java.util.function.Predicate;

/** Pipelines requests to one shard, and matches the replies (rules 7 to 14). */
final class Connection {
    static final Failure TIMED_OUT = Failure.local("timed out");

    private static final long REMAINING_MAX = 71 * 60 * SECOND;
    /** Further calls stay in the queue, where they can still move to another node or end as not started. */
    private static final int UNSENT_BYTES_MAX = 64 << 10;
    private static final int PARTIAL_BYTES_MAX = 256 << 20;
    private static final long WATCH_SILENCE_MAX = 700 * MS;

    final Address address;
    final Outstanding outstanding = new Outstanding();
    final Shares shares = new Shares(this);
    /** The IP address that replaces the lookup of the host name, or null. */
    final String ip;
    int window = 1;
    /** Null until a given address has answered. */
    Node node;
    int shard;
    State state = State.OPENING;
    Hello hello;
    boolean isDirty;
    /** Whether the latest HELLO has negotiated hedging. */
    boolean hasHedging;
    long renegotiateAt;
    /** The shard's estimated timestamp, less the loop's time in the same unit. */
    long timestampOffset;

    private final Engine engine;
    private final Loop loop;
    private final Dial dial = new Dial();
    private final FrameReader in = new FrameReader(0);
    private final FrameWriter out = new FrameWriter(0);
    private final ServerClock clock = new ServerClock();
    private final Predicate<Shares.Share> canSend = this::canSend;
    private final long openedAt;
    private final long openDeadline;
    /** Whether the latest HELLO has negotiated the flag HEDGED. */
    private boolean marksHedges;
    private Runnable dialling;
    private Transport transport;
    private SelectionKey selectionKey;
    private int partialBytes;
    private boolean isSocketFull;
    private long quietSince;
    private long probedAt = -1;
    private boolean isPingOutstanding;
    private boolean isSilent;

    /** A retired connection sends no further requests, and closes after its last reply. */
    enum State { OPENING, READY, RETIRED, CLOSED }

    Connection(Engine engine, Address address, Node node, int shard) {
        this.engine = engine;
        this.loop = engine.loop;
        this.address = address;
        this.node = node;
        this.shard = shard;
        ip = node != null && node.usesIp ? node.ip : null;
        openedAt = loop.now;
        // A JVM's first TLS handshake loads and interprets much code.
        openDeadline = loop.now + (engine.login.tls == null ? SECOND : 10 * SECOND);
    }

    void open(int attempt) {
        Login login = engine.login;
        dialling = () -> {
            dial.run(address, ip, login, attempt);
            loop.submit(() -> onDialled(login));
        };
        loop.dials.execute(dialling);
    }

    private void onDialled(Login login) {
        if (dial.failure != null) {
            close(dial.failure);
        } else if (state == State.OPENING) {
            try {
                start(dial.transport, dial.channel.register(loop.selector, SelectionKey.OP_READ, this), login);
            } catch (IOException e) {
                close(Failure.local(e.toString()));
            }
        }
    }

    /** Sends the first HELLO. */
    void start(Transport opened, SelectionKey key, Login login) {
        transport = opened;
        selectionKey = key;
        byte[] body = Hello.request(shard, engine.topology.cluster, node == null ? Hello.ALL_LISTS : 0,
                login.credential);
        send(Wire.HELLO, null, body, openDeadline);
        engine.markDirty(this);
    }

    void enqueue(Attempt attempt) {
        shares.add(attempt);
        engine.markDirty(this);
    }

    /** Returns whether replies have been due for this long, and nothing has arrived. */
    boolean isSilentFor(long duration) {
        return outstanding.promptCount > 0 && loop.now - Math.max(quietSince, outstanding.promptSince) >= duration;
    }

    /** Routes the calls again that were not sent yet. */
    void rerouteQueue() {
        shares.waiting().forEach(engine.dispatcher::reroute);
    }

    /** Returns whether attempts like those of the call wait for the window or the socket. */
    boolean isBacklogged(Call<?> call) {
        return isSocketFull || shares.isBacklogged(call);
    }

    /** Sends the queue as far as the window and the socket allow. */
    void flush() {
        isDirty = false;
        if (state == State.CLOSED || isSocketFull) {
            return;
        }
        try {
            boolean hasMore;
            do {
                hasMore = true;
                while (hasMore && out.pending() < UNSENT_BYTES_MAX) {
                    hasMore = state == State.READY && sendNext();
                }
                isSocketFull = !out.writeTo(transport);
            } while (hasMore && !isSocketFull);
            selectionKey.interestOps(SelectionKey.OP_READ | (isSocketFull ? SelectionKey.OP_WRITE : 0));
        } catch (IOException e) {
            // Replies and a CLOSE may have arrived before the server closed the socket.
            receive();
            close(Failure.local(e.toString()));
        }
    }

    /** Sends the first call, together with the following entries of its batch. Returns false if none can be sent. */
    private boolean sendNext() {
        Shares.Share share = shares.choose(canSend);
        if (share == null) {
            return false;
        }
        long room = shares.room(share);
        Attempt first = share.backlog.next(loop.now);
        Attempt last = first;
        shares.remove(first);
        Call<?> call = first.call;
        int count = 1;
        long size = 8L + call.body.length;
        while (call.batch != null && count < hello.batchCountMax) {
            Attempt next = peekEncoded(share);
            if (next == null || next.call.batch != call.batch
                    || size + next.call.body.length > Math.min(room, hello.messageSizeMax)) {
                break;
            }
            shares.remove(next);
            last.nextInRequest = next;
            last = next;
            count++;
            size += next.call.body.length;
        }
        if (count == 1) {
            send(call.opcode, first, engine.dispatcher.seal(first), call.deadline);
        } else {
            ByteBuffer body = Wire.buffer((int) size).putInt(count).putInt(0);
            for (Attempt entry = first; entry != null; entry = entry.nextInRequest) {
                body.put(engine.dispatcher.seal(entry));
            }
            send(Wire.BATCH, first, body.array(), call.deadline);
        }
        return true;
    }

    private boolean canSend(Shares.Share share) {
        long room = shares.room(share);
        Attempt next = room < 0 ? null : peekEncoded(share);
        return next != null && next.call.body.length <= room;
    }

    private Attempt peekEncoded(Shares.Share share) {
        Attempt next = share.backlog.next(loop.now);
        while (next != null && !engine.dispatcher.encode(next)) {
            next.call.unqueue();
            next = share.backlog.next(loop.now);
        }
        return next;
    }

    private void release(Request request) {
        outstanding.remove(request);
        shares.count(request, -1);
    }

    private void send(int opcode, Attempt first, byte[] body, long deadline) {
        Request request = new Request(opcode, first, HEADER_SIZE + body.length, loop.now);
        if (outstanding.count == 0 && !request.isWatch()) {
            quietSince = loop.now;
        }
        outstanding.add(request);
        request.share = shares.of(first == null ? null : first.call);
        shares.count(request, 1);
        int flags = 0;
        for (Attempt attempt = first; attempt != null; attempt = attempt.nextInRequest) {
            attempt.onSent(request);
            flags |= attempt.isHedge && marksHedges && !attempt.call.isHedgeRefused ? Wire.HEDGED : 0;
        }
        long remaining = Math.max(1000, Math.min(deadline - loop.now, REMAINING_MAX));
        int hint = hello != null && hello.has(Hello.MAP) ? engine.topology.hint : 0;
        if ((opcode >= Wire.PUT && opcode <= Wire.BATCH || opcode == Wire.ADMIN) && hello.has(Hello.DEADLINE)) {
            out.append(request.id, clock.encode(loop.now, remaining), hint, opcode, flags | Wire.ABSOLUTE, body);
        } else {
            out.append(request.id, (int) (remaining / 1000), hint, opcode, flags, body);
        }
    }

    void onReady(SelectionKey key) {
        if (key.isValid() && key.isWritable()) {
            // The server is taking a long upload, behind which a PING would wait.
            isSocketFull = false;
            onActivity();
        }
        if (key.isValid() && key.isReadable()) {
            receive();
        }
        engine.markDirty(this);
    }

    private void receive() {
        try {
            boolean hasMore = true;
            while (hasMore && state != State.CLOSED) {
                hasMore = transport.read(in.space());
                onActivity();
                for (Reader body = in.next(); body != null && state != State.CLOSED; body = in.next()) {
                    onFrame(body);
                }
            }
        } catch (IOException | MalformedException e) {
            close(Failure.local(e.getMessage() == null ? e.toString() : e.getMessage()));
        }
        if (state == State.RETIRED && outstanding.count == 0) {
            close(Failure.local("the connection was retired"));
        }
    }

    private void onFrame(Reader frame) {
        if (in.opcode == Wire.EVENT) {
            if (frame.remaining() >= 16 && frame.i32() == 1) {
                Request request = outstanding.find(frame.i32());
                long now = Loop.time();
                clock.report(frame.i64(), request == null ? 0 : now - request.sentAt, now);
            }
        } else if (in.opcode == Wire.CLOSE) {
            Failure reason = Failure.decode(in.status, frame);
            if (reason.status() == Status.SHUTTING_DOWN && state != State.OPENING) {
                engine.cluster.onShuttingDown(this);
            } else {
                close(reason);
            }
        } else {
            Request request = outstanding.find(in.id);
            Reader.check(request != null && in.opcode == (request.opcode | Wire.REPLY), "a reply matches no request");
            if (request.received == 0) {
                request.status = in.status;
                window = in.window < 0 ? Integer.MAX_VALUE : Math.max(1, in.window);
                if ((in.flags & Wire.OLD_MAP) != 0 && state == State.READY) {
                    engine.refresher.onOldMap(this);
                }
            }
            Reader body = assemble(request, frame);
            if (body != null) {
                onReply(request, body);
            }
            if (hello != null) {
                window = Math.min(window, Math.max(1, hello.inFlightMax));
            }
        }
    }

    private Reader assemble(Request request, Reader frame) {
        if ((in.flags & Wire.SLICE) == 0) {
            Reader.check(request.received == 0, "a sliced reply is incomplete");
            return frame;
        }
        partialBytes -= request.received;
        Reader body = request.addSlice(frame);
        partialBytes += body == null ? request.received : 0;
        Reader.check(partialBytes <= PARTIAL_BYTES_MAX, "the incomplete replies are too large");
        return body;
    }

    private void onReply(Request request, Reader body) {
        if (request.opcode == Wire.PING) {
            release(request);
            isPingOutstanding = false;
        } else if (state != State.OPENING) {
            // Decoding comes first: a request with a malformed reply is still outstanding when the connection closes.
            Object[] outcomes = request.decode(body);
            shares.onReply(request, outcomes, loop.now);
            release(request);
            if (request.status == Status.SHUTTING_DOWN.code()) {
                engine.cluster.onShuttingDown(this);
            }
            if (outcomes[0] instanceof Hello later) {
                negotiate(later);
            }
            node.health(shard).receivedAt = loop.now;
            engine.retries.onReply(request, outcomes);
        } else if (request.status == Wire.OK) {
            hello = new Hello(body);
            engine.hedges.delays.onOpened(hello, loop.now - openedAt);
            release(request);
            engine.cluster.onHello(this);
        } else {
            close(Failure.decode(request.status, body));
        }
    }

    void negotiate(Hello reply) {
        if (!hasHedging) {
            timestampOffset = (reply.wallUs << 12) - TimestampBounds.ticks(loop.now);
        }
        hasHedging = reply.has(Hello.HEDGE);
        marksHedges = reply.has(Hello.HEDGED);
        engine.hedges.isOffered |= hasHedging;
        hello.adoptCoordination(reply);
        engine.main.isCoordinationOffered |= reply.has(Hello.COORDINATION);
    }

    private void onActivity() {
        quietSince = loop.now;
        probedAt = -1;
        if (isSilent) {
            isSilent = false;
            node.silentConnections--;
            engine.cluster.onChange();
        }
    }

    /** Ends a slow attempt to connect, and detects silence (rule 22). */
    void checkHealth(long pingAfter) {
        long now = loop.now;
        if (state == State.OPENING) {
            if (now >= openDeadline) {
                close(TIMED_OUT);
            }
        } else if (outstanding.count == 0) {
            if (state == State.RETIRED) {
                close(Failure.local("the connection was retired"));
            } else if (state == State.READY && outstanding.watchCount > 0 && now - quietSince >= WATCH_SILENCE_MAX) {
                ping();
            }
        } else if (probedAt < 0) {
            if (now - quietSince >= pingAfter) {
                probedAt = now;
                if (state == State.READY && !isPingOutstanding
                        && (outstanding.count < window || hello != null && shares.room(shares.of(null)) >= 0)) {
                    ping();
                }
            }
        } else if (!isSilent && state == State.READY) {
            // A retired connection sends no PING, so its silence may only mean that a feed's request is waiting.
            // Counting from the probe keeps a pause of this process from looking like a failure of the node.
            if (now - probedAt >= 100 * MS) {
                node.beforeDown(now);
                node.silentConnections++;
                isSilent = true;
            }
        } else if (now - quietSince >= 10 * SECOND) {
            close(Failure.local("no reply for 10 s"));
        }
    }

    private void ping() {
        isPingOutstanding = true;
        send(Wire.PING, null, Wire.EMPTY, loop.now + 10 * SECOND);
        engine.markDirty(this);
    }

    void close(Failure reason) {
        if (state != State.CLOSED) {
            State previous = state;
            state = State.CLOSED;
            loop.dials.queue.remove(dialling);
            dial.close();
            onActivity();
            engine.cluster.onClosed(this, previous, reason);
        }
    }
}
