package annulus.ycsb;

/**
 * Divides YCSB's keys into numbered groups of ordered items, by their first digits. A greater key never has a lower
 * group, so a scan continues in the next group.
 */
final class Groups {
    private static final String KEY_PREFIX = "user";

    final long count;
    private final int digits;

    /** With hashed keys, a group receives about 100 to 1,000 records. */
    Groups(long recordCount) {
        digits = Math.max(1, Long.toString(recordCount - 1).length() - 3);
        count = (long) Math.pow(10, digits);
    }

    long of(String key) {
        return Long.parseLong(key + "0".repeat(digits), KEY_PREFIX.length(), KEY_PREFIX.length() + digits, 10);
    }

    /** Includes the count, so that loads of different sizes do not mix. */
    String name(long group) {
        return group + "/" + count;
    }
}
