package annulus;

import java.util.Optional;

/** A change of one key in a {@link Mirror}. It combines all writes since the consumer's last change of the key. */
public final class MirrorChange {
    private final Key key;
    private final Value value;
    private final Value previous;
    private final boolean isExpired;

    MirrorChange(Key key, Value value, Value previous, boolean isExpired) {
        this.key = key;
        this.value = value;
        this.previous = previous;
        this.isExpired = isExpired;
    }

    /** Returns the key. */
    public Key key() {
        return key;
    }

    /** Returns the new value, or nothing if the key was deleted or has expired. */
    public Optional<Value> value() {
        return Optional.ofNullable(value);
    }

    /** Returns the value before the change, or nothing if the key is new. */
    public Optional<Value> previous() {
        return Optional.ofNullable(previous);
    }

    /** Returns whether the key is gone because its value has expired. */
    public boolean isExpired() {
        return isExpired;
    }

    @Override
    public String toString() {
        return key + (value != null ? "=" + value : isExpired ? " expired" : " deleted");
    }
}
