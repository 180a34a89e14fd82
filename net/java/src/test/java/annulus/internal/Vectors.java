package annulus.internal;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.HexFormat;
import java.util.Map;
import java.util.TreeMap;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** The client frames of net/vectors.json, and the means to run a call's codec on them. */
public final class Vectors {
    public static final Map<String, Frame> FRAMES = load();

    public record Frame(int position, byte[] bytes) {
        public byte[] body() {
            return Arrays.copyOfRange(bytes, Wire.HEADER_SIZE, bytes.length);
        }

        public int status() {
            return Wire.getInt(bytes, 12) & 0xffff;
        }
    }

    private Vectors() { }

    public static byte[] body(String name) {
        return FRAMES.get(name).body();
    }

    /** Returns the metadata of the vectors' server, with other features. */
    public static Hello server(int features) {
        byte[] body = body("hello-reply");
        Wire.putInt(body, 24, features);
        return new Hello(new Reader(body));
    }

    public static byte[] encode(Call<?> call, int namespace, int features, IdempotencyKeys.Id idempotencyKey) {
        call.binding = new Binding(namespace, 0);
        call.idempotencyKey = idempotencyKey;
        call.token(0);
        return call.encode(server(features));
    }

    /** Returns what the calls, which form a batch if there are several, decode from a reply. */
    public static Object[] decode(int namespace, int status, byte[] body, Call<?>... calls) {
        Arrays.stream(calls).forEach(call -> call.binding = new Binding(namespace, 0));
        Attempt first = null;
        for (int i = calls.length - 1; i >= 0; i--) {
            Attempt attempt = new Attempt(calls[i], null, 0);
            attempt.nextInRequest = first;
            first = attempt;
        }
        Request request = new Request(calls.length > 1 ? Wire.BATCH : calls[0].opcode, first, 0, 0);
        request.status = status;
        return request.decode(new Reader(body));
    }

    private static Map<String, Frame> load() {
        try {
            Matcher found = Pattern.compile("\"name\": \"([a-z-]+)\",\\s*\"position\": (\\d+),\\s*\"hex\": \"(\\w+)\"")
                    .matcher(Files.readString(Path.of("../vectors.json")));
            Map<String, Frame> frames = new TreeMap<>();
            while (found.find()) {
                if (!found.group(1).startsWith("peer-")) {
                    frames.put(found.group(1),
                            new Frame(Integer.parseInt(found.group(2)), HexFormat.of().parseHex(found.group(3))));
                }
            }
            return frames;
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }
}
