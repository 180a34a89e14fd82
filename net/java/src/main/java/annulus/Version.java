package annulus;

import java.io.Serializable;

/**
 * Identifies one write. All components are unsigned.
 *
 * @param timestamp the hybrid logical clock of the node that handled the write
 * @param sequence the number that this node assigned to the write
 * @param origin identifies this node
 */
public record Version(long timestamp, long sequence, int origin) implements Comparable<Version>, Serializable {
    /**
     * Parses the text that {@link #toString} returns.
     *
     * @throws IllegalArgumentException if the text is not a version
     */
    public static Version parse(String text) {
        String[] parts = text.split("-", -1);
        if (parts.length != 3) {
            throw new IllegalArgumentException("invalid version `" + text + "`: expected TIMESTAMP-SEQUENCE-ORIGIN");
        }
        return new Version(Long.parseUnsignedLong(parts[0], 16), Long.parseUnsignedLong(parts[1], 16),
                Integer.parseUnsignedInt(parts[2], 16));
    }

    /** Orders versions as last-write-wins does: by timestamp, then origin, then sequence. */
    @Override
    public int compareTo(Version other) {
        int order = Long.compareUnsigned(timestamp, other.timestamp);
        order = order != 0 ? order : Integer.compareUnsigned(origin, other.origin);
        return order != 0 ? order : Long.compareUnsigned(sequence, other.sequence);
    }

    /** Returns the text form that all drivers and the command line use. */
    @Override
    public String toString() {
        return Long.toHexString(timestamp) + "-" + Long.toHexString(sequence) + "-" + Integer.toHexString(origin);
    }
}
