package annulus;

import annulus.internal.Wire;
import java.util.Objects;

/** What a scan reads, and where it begins. Options are immutable: each method returns a changed copy. */
public final class ScanOptions {
    final String position;
    final int segment;
    final int segments;
    final int pageSize;
    final boolean omitsValues;

    /** Creates the options of a scan of the whole namespace. */
    public ScanOptions() {
        this("", 0, 1, 0, false);
    }

    private ScanOptions(String position, int segment, int segments, int pageSize, boolean omitsValues) {
        this.position = position;
        this.segment = segment;
        this.segments = segments;
        this.pageSize = pageSize;
        this.omitsValues = omitsValues;
    }

    /** Continues at a {@linkplain Pages#position position} of a scan of the same namespace and segment. */
    public ScanOptions from(String text) {
        return new ScanOptions(Objects.requireNonNull(text, "position"), segment, segments, pageSize, omitsValues);
    }

    /** Reads one of {@code count} disjoint parts, which can run in parallel. The index counts from zero. */
    public ScanOptions segment(int index, int count) {
        if (index < 0 || index >= count) {
            throw new IllegalArgumentException("invalid segment " + index + ": expected 0 to " + (count - 1));
        }
        return new ScanOptions(position, index, count, pageSize, omitsValues);
    }

    /** Limits the number of entries in each page. */
    public ScanOptions pageSize(int count) {
        if (count < 1) {
            throw new IllegalArgumentException("invalid page size " + count + ": expected a positive number");
        }
        return new ScanOptions(position, segment, segments, count, omitsValues);
    }

    /** Omits the bytes of all values. */
    public ScanOptions keysOnly() {
        return new ScanOptions(position, segment, segments, pageSize, true);
    }

    long firstToken(int namespace) {
        return Wire.firstToken(namespace) + segment * ((1L << 61) / segments);
    }

    long lastToken(int namespace) {
        return segment + 1 == segments ? -1 : firstToken(namespace) + (1L << 61) / segments - 1;
    }
}
