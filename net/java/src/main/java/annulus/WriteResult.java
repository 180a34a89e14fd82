package annulus;

/** The result of an applied put or delete. */
public final class WriteResult {
    private final Version version;
    private final byte[] context;
    private final int acks;
    private final int primaryAcks;
    private final int durableAcks;

    WriteResult(Version version, byte[] context, int acks, int primaryAcks, int durableAcks) {
        this.version = version;
        this.context = context;
        this.acks = acks;
        this.primaryAcks = primaryAcks;
        this.durableAcks = durableAcks;
    }

    /** Returns the version of the write. */
    public Version version() {
        return version;
    }

    /** Returns a context for the next write of the key. If the key has other siblings, it covers no value. */
    public byte[] context() {
        return context.clone();
    }

    /** Returns how many nodes have acknowledged the write. */
    public int acks() {
        return acks;
    }

    /** Returns how many of those nodes are replicas of the key, rather than fallback replicas. */
    public int primaryAcks() {
        return primaryAcks;
    }

    /** Returns how many of those nodes have synced the write to disk. */
    public int durableAcks() {
        return durableAcks;
    }

    @Override
    public String toString() {
        return "version " + version + ", " + acks + " acks";
    }
}
