package annulus;

import java.util.List;
import java.util.Optional;

/** What a read has found under a key: no value, one value, or several siblings. */
public final class Entry {
    private final Key key;
    private final List<Value> values;
    private final byte[] context;

    Entry(Key key, List<Value> values, byte[] context) {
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

    @Override
    public String toString() {
        return key + "=" + values;
    }
}
