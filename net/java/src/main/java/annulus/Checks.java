package annulus;

import annulus.internal.Binding;
import annulus.internal.Hello;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.Objects;

/** Refuses invalid calls before anything is sent (rule 12). */
final class Checks {
    private static final Duration TIMEOUT_MAX = Duration.ofDays(3650);

    private Checks() { }

    static void require(boolean isValid, String message) {
        if (!isValid) {
            throw new RefusedException(Status.BAD_REQUEST, message);
        }
    }

    static void limit(String name, long value, long max) {
        if (Long.compareUnsigned(value, max) > 0) {
            throw new RefusedException(Status.TOO_BIG, name + " " + value + " exceeds the limit of " + max);
        }
    }

    static void feature(Hello server, int feature, String name) {
        if (!server.has(feature)) {
            throw new RefusedException(Status.UNSUPPORTED, "the server does not support " + name + "; upgrade it");
        }
    }

    static void items(Binding binding, Hello server) {
        if (binding.hasItems()) {
            feature(server, Hello.ITEMS, "ordered items");
        }
    }

    /** Encodes an argument. {@link String#getBytes} alone would turn a lone surrogate into {@code ?}, another key. */
    static byte[] utf8(String text, String name) {
        Objects.requireNonNull(text, name);
        int index = 0;
        while (index < text.length()) {
            int point = text.codePointAt(index);
            if (point >= Character.MIN_SURROGATE && point <= Character.MAX_SURROGATE) {
                throw new IllegalArgumentException("invalid " + name + ": UTF-8 cannot encode the lone surrogate at "
                        + "index " + index + "; pass binary data as a byte array");
            }
            index += Character.charCount(point);
        }
        return text.getBytes(StandardCharsets.UTF_8);
    }

    /** Returns a timeout in nanoseconds. */
    static long timeout(Duration timeout) {
        if (Objects.requireNonNull(timeout, "timeout").isNegative() || timeout.isZero()) {
            throw new IllegalArgumentException("invalid timeout " + timeout + ": expected a positive duration");
        }
        return (timeout.compareTo(TIMEOUT_MAX) > 0 ? TIMEOUT_MAX : timeout).toNanos();
    }
}
