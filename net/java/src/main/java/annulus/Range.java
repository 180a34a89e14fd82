package annulus;

import annulus.internal.Wire;
import java.util.Arrays;
import java.util.Objects;

/**
 * Selects items of one group, as in {@code Range.of("room:7").from("10:00").reverse().limit(50)}. Items are compared
 * bytewise, and text is encoded as UTF-8. A range is immutable: each method returns a copy, and each bound narrows it.
 */
public final class Range {
    final byte[] group;
    final byte[] from;
    /** Null without an upper bound. */
    final byte[] to;
    final boolean isReverse;
    final long limit;
    final boolean allowsWholeGroup;

    private Range(byte[] group, byte[] from, byte[] to, boolean isReverse, long limit, boolean allowsWholeGroup) {
        this.group = group;
        this.from = from;
        this.to = to;
        this.isReverse = isReverse;
        this.limit = limit;
        this.allowsWholeGroup = allowsWholeGroup;
    }

    /** Returns the range of all items of a group. */
    public static Range of(byte[] group) {
        Objects.requireNonNull(group, "group");
        return new Range(group.clone(), Wire.EMPTY, null, false, Long.MAX_VALUE, false);
    }

    /** Returns the range of all items of a group. */
    public static Range of(String group) {
        return of(Checks.utf8(group, "group"));
    }

    /** Keeps this item and greater ones. */
    public Range from(byte[] item) {
        Objects.requireNonNull(item, "item");
        return Arrays.compareUnsigned(item, from) <= 0 ? this
                : new Range(group, item.clone(), to, isReverse, limit, allowsWholeGroup);
    }

    /** Keeps this item and greater ones. */
    public Range from(String item) {
        return from(Checks.utf8(item, "item"));
    }

    /** Keeps the items that are greater than this one. */
    public Range after(byte[] item) {
        Objects.requireNonNull(item, "item");
        return item.length == 0 ? this : from(Arrays.copyOf(item, item.length + 1));
    }

    /** Keeps the items that are greater than this one. */
    public Range after(String item) {
        return after(Checks.utf8(item, "item"));
    }

    /** Keeps the items that are less than this one. An empty bound keeps none. */
    public Range to(byte[] item) {
        Objects.requireNonNull(item, "item");
        return to != null && Arrays.compareUnsigned(item, to) >= 0 ? this
                : new Range(group, from, item.clone(), isReverse, limit, allowsWholeGroup);
    }

    /** Keeps the items that are less than this one. An empty bound keeps none. */
    public Range to(String item) {
        return to(Checks.utf8(item, "item"));
    }

    /** Keeps the items that begin with a prefix. */
    public Range prefix(byte[] prefix) {
        Objects.requireNonNull(prefix, "prefix");
        for (int size = prefix.length; size > 0; size--) {
            if (prefix[size - 1] != (byte) 0xff) {
                byte[] end = Arrays.copyOf(prefix, size);
                end[size - 1]++;
                return from(prefix).to(end);
            }
        }
        return from(prefix);
    }

    /** Keeps the items that begin with a prefix. */
    public Range prefix(String prefix) {
        return prefix(Checks.utf8(prefix, "prefix"));
    }

    /** Begins with the greatest item. The bounds keep their meanings. */
    public Range reverse() {
        return new Range(group, from, to, true, limit, allowsWholeGroup);
    }

    /** Ends after a number of items. */
    public Range limit(long count) {
        if (count < 0) {
            throw new IllegalArgumentException("invalid limit " + count + ": expected at least 0");
        }
        return new Range(group, from, to, isReverse, count, allowsWholeGroup);
    }

    /** Allows {@link Namespace#deleteRange} to proceed although all bounds are missing or empty. */
    public Range allowWholeGroup() {
        return new Range(group, from, to, isReverse, limit, true);
    }

    boolean isEmpty() {
        return limit == 0 || to != null && Arrays.compareUnsigned(from, to) >= 0;
    }

    boolean hasBounds() {
        return from.length > 0 || to != null && to.length > 0;
    }
}
