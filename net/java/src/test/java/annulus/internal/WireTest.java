package annulus.internal;

import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.net.InetAddress;
import java.nio.ByteBuffer;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Random;
import org.junit.jupiter.api.Test;

class WireTest {
    @Test
    void framesMatchTheVectorsInBothDirections() throws IOException {
        assertTrue(Vectors.FRAMES.size() >= 30);
        for (Map.Entry<String, Vectors.Frame> vector : Vectors.FRAMES.entrySet()) {
            if (vector.getKey().equals("put-long-request")) {
                continue;
            }
            Vectors.Frame frame = vector.getValue();
            FrameReader in = new FrameReader(frame.position());
            Reader body = null;
            for (byte next : frame.bytes()) {
                assertNull(body);
                in.space().put(next);
                body = in.next();
            }
            FrameWriter out = new FrameWriter(frame.position());
            out.append(in.id, in.window, in.status, in.opcode, in.flags, body.bytes(body.remaining()));
            assertArrayEquals(frame.bytes(), written(out), vector.getKey());
        }
    }

    @Test
    void slicesMatchTheVectorAndReassemble() throws IOException {
        Vectors.Frame start = Vectors.FRAMES.get("put-long-request");
        byte[] message = new byte[40_020];
        Arrays.fill(message, (byte) 'x');
        System.arraycopy(start.body(), 8, message, 0, 20);
        FrameWriter out = new FrameWriter(start.position());
        out.append(12, 1_000_000, 0, Wire.PUT, 0, message);
        byte[] bytes = written(out);
        assertArrayEquals(start.bytes(), Arrays.copyOf(bytes, start.bytes().length));

        FrameReader in = new FrameReader(start.position());
        in.space().put(bytes);
        Request request = new Request(Wire.PUT, null, 0, 0);
        assertNull(request.addSlice(in.next()));
        assertArrayEquals(message, request.addSlice(in.next()).bytes(message.length));
    }

    @Test
    void frameWithAnyFlippedBitOrAnotherPositionIsRejected() {
        Vectors.Frame frame = Vectors.FRAMES.get("get-reply");
        for (int bit = -1; bit < 8 * frame.bytes().length; bit++) {
            byte[] bytes = frame.bytes().clone();
            if (bit >= 0) {
                bytes[bit / 8] ^= (byte) (1 << bit % 8);
            }
            FrameReader in = new FrameReader(frame.position() + (bit < 0 ? 24 : 0));
            in.space().put(bytes);
            assertThrows(MalformedException.class, in::next);
        }
    }

    @Test
    void randomSlicesYieldExactlyTheirMessageOrAnError() {
        long seed = Long.getLong("seed", 60);
        System.out.println("seed " + seed);
        Random random = new Random(seed);
        int[] totals = {0, 5, 6, 12, 128 << 20, Integer.MAX_VALUE, -1};
        int completed = 0;
        for (int round = 0; round < 20_000; round++) {
            Request request = new Request(Wire.GET, null, 0, 0);
            int total = totals[random.nextInt(totals.length)];
            try {
                Reader message = null;
                while (message == null) {
                    message = request.addSlice(new Reader(Wire.buffer(8 + random.nextInt(7))
                            .putInt(random.nextInt(9) == 0 ? 7 : total)
                            .putInt(request.received + (random.nextInt(9) == 0 ? 1 : 0)).array()));
                }
                assertTrue(message.remaining() == total || message.remaining() == 7);
                completed++;
            } catch (MalformedException rejected) {
                assertTrue(request.received < 1000);
            }
        }
        assertTrue(completed > 0);
    }

    @Test
    void helloMatchesTheVectors() {
        Hello hello = Vectors.server(0);
        assertEquals(List.of(new Hello.Member(1, 2, "127.0.0.1:7301")), hello.members);
        assertEquals(Map.of("default", new Binding(1, 0)), hello.namespaces);
        assertEquals(0x5eed, hello.hashSeed);
        assertEquals(1 << 20, hello.valueSizeMax);
        assertArrayEquals(new int[] {1, 0}, hello.map.replicas(Long.MAX_VALUE));
        assertArrayEquals(new int[] {1, 1}, hello.map.replicas(Long.MIN_VALUE));
        assertEquals(1L << 45, new Hello(new Reader(Vectors.body("hello-again-reply"))).ttlMsMax);
    }

    @Test
    void errorBodyMatchesTheVector() {
        assertEquals(new Failure(96, 20, 0, "the shard's queue is full"),
                Failure.decode(96, new Reader(Vectors.body("get-refused-reply"))));
    }

    @Test
    void serverClockNeverRunsAhead() {
        ServerClock clock = new ServerClock();
        long second = Loop.SECOND;
        assertEquals(0, clock.encode(0, second));
        clock.report(100 * second, 0, 0);
        assertEquals(1_109_980, clock.encode(10 * second, second));
        assertEquals(0, clock.encode(700 * second, second));
        clock.report(99 * second, 2 * second, 0);
        assertEquals(1_010_000, clock.encode(0, second));
        clock.report(99 * second, second / 2, 0);
        assertEquals(1_000_000, clock.encode(0, second));
        clock.report((100_000L << 32) - second, 0, 0);
        assertEquals(-1, clock.encode(0, second));
    }

    @Test
    void loginIsParsedAndNeverShown() {
        String secret = "0123456789".repeat(4);
        Login login = Login.parse("annulus://ann:" + secret + "@db1,[::1]:9/", null);
        assertEquals(List.of(new Address("db1", 7301), new Address("::1", 9)), login.addresses);
        assertEquals(25, login.credential.length);
        assertNull(login.tls);
        Login pinned = login.rotate("annulus://ann:" + secret + "@db1?ca=" + "ab".repeat(32));
        assertTrue(pinned.rotate("annulus://ann:" + secret + "@db1").tls.isPinned());
        for (String text : List.of("", "a,", "a:0", "a:65536", "::1", "ann:" + secret + "@db1", "ann:" + secret,
                "annulus://ann:" + secret + "0@db1", "annulus://ann:" + secret + "@db1/?ca=ab",
                "redis://ann:" + secret + "@db1")) {
            assertFalse(assertThrows(IllegalArgumentException.class, () -> Login.parse(text, null)).getMessage()
                    .contains(secret));
        }
    }

    @Test
    void secretRequiresTlsOrLoopback() throws IOException {
        String text = "annulus://ann:" + "0123456789".repeat(4) + "@localhost";
        InetAddress notLoopback = InetAddress.getByAddress(new byte[4]);
        assertTrue(Login.parse(text, null).wouldExposeSecret(notLoopback));
        assertFalse(Login.parse(text, null).wouldExposeSecret(InetAddress.getLoopbackAddress()));
        assertFalse(Login.parse(text + "?ca=" + "ab".repeat(32), null).wouldExposeSecret(notLoopback));
        assertFalse(Login.parse("localhost", null).wouldExposeSecret(notLoopback));
    }

    private static byte[] written(FrameWriter out) throws IOException {
        ByteArrayOutputStream bytes = new ByteArrayOutputStream();
        Transport slowSocket = new Transport(null) {
            @Override
            boolean write(ByteBuffer source) {
                for (int i = 0; i < 50 && source.hasRemaining(); i++) {
                    bytes.write(source.get());
                }
                return !source.hasRemaining();
            }
        };
        while (out.pending() > 0) {
            out.writeTo(slowSocket);
        }
        return bytes.toByteArray();
    }
}
