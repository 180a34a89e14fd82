package annulus;

import annulus.internal.Wire;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.List;
import java.util.Optional;

/** What a read has found under a key: no value, one value, or several siblings. */
public final class Entry {
    private final Key key;
    private final List<Value> values;
    private final byte[] context;
    private final long asOf;

    Entry(Key key, List<Value> values, byte[] context, long asOf) {
        this.asOf = asOf;
        this.key = key;
        this.values = values;
        this.context = context;
    }

    /** Returns the key. */
    public Key key() {
        return key;
    }

    /** Returns all siblings. The list is empty if the key is absent. */
    public List<Value> values() {
        return values;
    }

    /**
     * Returns the only value, or nothing if the key is absent.
     *
     * @throws RefusedException if the key has several siblings
     */
    public Optional<Value> value() {
        if (values.size() > 1) {
            throw new RefusedException(Status.NONE,
                    "the key has " + values.size() + " siblings; read them all with Entry.values() and merge them");
        }
        return values.isEmpty() ? Optional.empty() : Optional.of(values.get(0));
    }

    /** Returns the context with which a write {@linkplain WriteOptions#context replaces} these values. */
    public byte[] context() {
        return context.clone();
    }

    /** Returns a time up to which the entry reflects every acknowledged write, unless that is unknown. */
    public Optional<Instant> asOf() {
        return asOf == 0 ? Optional.empty()
                : Optional.of(Instant.ofEpochMilli(Wire.EPOCH_MS).plus(asOf >>> 12, ChronoUnit.MICROS));
    }

    @Override
    public String toString() {
        return key + "=" + values;
    }
}
