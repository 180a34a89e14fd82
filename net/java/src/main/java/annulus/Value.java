package annulus;

import annulus.internal.Wire;
import java.nio.charset.StandardCharsets;
import java.time.Instant;
import java.util.Optional;

/** A stored value with its version and expiry time. */
public final class Value {
    private final byte[] bytes;
    private final Version version;
    /** Unsigned, since the protocol's epoch; 0 for never. */
    final long expiryMs;

    Value(byte[] bytes, Version version, long expiryMs) {
        this.bytes = bytes;
        this.version = version;
        this.expiryMs = expiryMs;
    }

    /** Returns the bytes, without copying them. */
    public byte[] bytes() {
        return bytes;
    }

    /** Returns the bytes decoded as UTF-8. */
    public String text() {
        return new String(bytes, StandardCharsets.UTF_8);
    }

    /** Returns the version of the write that stored the value. */
    public Version version() {
        return version;
    }

    /** Returns when the value expires, or nothing if it never does. */
    public Optional<Instant> expiresAt() {
        return expiryMs == 0 ? Optional.empty() : Optional.of(toInstant(expiryMs));
    }

    static Instant toInstant(long expiryMs) {
        return Instant.ofEpochMilli(Wire.EPOCH_MS + Math.min(expiryMs & Long.MAX_VALUE, 1L << 62));
    }

    @Override
    public String toString() {
        return bytes.length + " bytes, version " + version;
    }
}
