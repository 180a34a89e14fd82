package annulus;

import java.util.Locale;

/** How a namespace resolves concurrent writes. */
public enum NamespaceMode {
    /** The last write wins. */
    LWW,
    /** Concurrent writes are all kept. */
    SIBLINGS,
    /** Conditions are exact. Counters, watches and locks require this mode. */
    LINEARIZABLE,
    /** A mode that this driver does not know. */
    OTHER;

    /** Returns the name that the command line uses, such as {@code lww}. */
    @Override
    public String toString() {
        return name().toLowerCase(Locale.ROOT);
    }
}
