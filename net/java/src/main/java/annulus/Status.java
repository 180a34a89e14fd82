package annulus;

/** The reason for an {@link AnnulusException}. The driver uses these statuses for its own checks too. */
public enum Status {
    /** No status applies, as after a timeout or a lost connection. */
    NONE(-1),
    /** The condition of a write was false. */
    CONDITION_FALSE(2),
    /** The request is invalid. */
    BAD_REQUEST(64),
    /** The server does not support the request. */
    UNSUPPORTED(65),
    /** The login or the TLS handshake was refused, or the user lacks a permission. */
    DENIED(66),
    /** A key, value, context or TTL exceeds its limit. */
    TOO_BIG(67),
    /** The context belongs to another key. */
    BAD_CONTEXT(68),
    /** The stored data is damaged. */
    CORRUPT(69),
    /** The namespace does not exist. */
    NO_NAMESPACE(70),
    /** The key has too many siblings for a write without a context. */
    SIBLINGS_FULL(71),
    /** The server belongs to another cluster. */
    WRONG_CLUSTER(72),
    /** The server can no longer recognize a resent write. */
    OLD_ID(74),
    /** The key or call does not fit whether the namespace has ordered items. */
    ITEMS_MISMATCH(75),
    /** The cursor is older than the feed's retention. Begin a full copy. */
    CURSOR_TOO_OLD(76),
    /** The cursor belongs to another cluster. Begin a full copy. */
    CURSOR_OTHER_CLUSTER(77),
    /** The cursor belongs to another namespace, or the namespace was truncated. Begin a full copy. */
    CURSOR_OTHER_NAMESPACE(78),
    /** The namespace has no change feed. */
    NO_FEED(79),
    /** The server is overloaded. */
    BUSY(96),
    /** Too few replicas are reachable for the consistency level. */
    UNAVAILABLE(97),
    /** The wait for the namespace's rate limit does not fit into the timeout. */
    RATE_LIMITED(98),
    /** A disk or the storage quota is full. */
    FULL(99),
    /** A node's clock is wrong. */
    CLOCK_SKEW(101),
    /** The server is stopping. */
    SHUTTING_DOWN(102),
    /** The deadline passed before the server started the request. */
    EXPIRED(103),
    /** A failure occurred after the write had started. */
    MAY_BE_APPLIED(128),
    /** A status that this driver does not know. The exception's message contains the number. */
    OTHER(-2);

    private static final Status[] ALL = values();

    private final int code;

    Status(int code) {
        this.code = code;
    }

    /** Returns the status with a number of the protocol. */
    public static Status of(int code) {
        for (Status status : ALL) {
            if (status.code == code) {
                return status;
            }
        }
        return OTHER;
    }

    /** Returns the number in the protocol, which is negative for {@link #NONE} and {@link #OTHER}. */
    public int code() {
        return code;
    }
}
