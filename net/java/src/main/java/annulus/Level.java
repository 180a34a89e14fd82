package annulus;

/** A consistency level: how many replicas must take part in a read or write. */
public final class Level {
    /** The namespace's setting. */
    public static final Level DEFAULT = new Level(0, "default");
    /** One replica. */
    public static final Level ONE = of(1);
    /** A majority of all replicas. */
    public static final Level QUORUM = new Level(64, "quorum");
    /** Every replica. */
    public static final Level ALL = new Level(65, "all");
    /** A majority in the data centre of the contacted node. */
    public static final Level LOCAL = new Level(66, "local");
    /** A majority in every data centre. */
    public static final Level EACH = new Level(67, "each");

    final byte code;

    private final String name;

    private Level(int code, String name) {
        this.code = (byte) code;
        this.name = name;
    }

    /** Returns the level that requires a number of replicas. The server refuses more than the namespace has. */
    public static Level of(int replicas) {
        if (replicas < 1 || replicas > 63) {
            throw new IllegalArgumentException("invalid consistency level " + replicas + ": expected 1 to 63");
        }
        return new Level(replicas, Integer.toString(replicas));
    }

    @Override
    public boolean equals(Object other) {
        return other instanceof Level level && code == level.code;
    }

    @Override
    public int hashCode() {
        return code;
    }

    @Override
    public String toString() {
        return name;
    }
}
