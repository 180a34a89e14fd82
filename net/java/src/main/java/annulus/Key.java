package annulus;

import static java.nio.charset.StandardCharsets.UTF_8;

import annulus.internal.Reader;
import annulus.internal.Wire;
import java.util.Arrays;
import java.util.Objects;

/** Identifies one value: plain bytes, or a group and an item in a namespace of ordered items. Keys are immutable. */
public final class Key implements Comparable<Key> {
    /** As in the protocol, where the key of an item begins with the size of its group. */
    final byte[] encoded;
    /** Negative for a plain key. */
    final int groupSize;

    private final int hash;

    private Key(byte[] encoded, int groupSize) {
        this.encoded = encoded;
        this.groupSize = groupSize;
        hash = Arrays.hashCode(encoded);
    }

    /** Returns a plain key. */
    public static Key of(byte[] key) {
        return new Key(Objects.requireNonNull(key, "key").clone(), -1);
    }

    /** Returns the plain key with the UTF-8 bytes of a text. A lone surrogate is an illegal argument. */
    public static Key of(String key) {
        return new Key(Checks.utf8(key, "key"), -1);
    }

    /** Returns the key of an item. */
    public static Key of(byte[] group, byte[] item) {
        Objects.requireNonNull(group, "group");
        Objects.requireNonNull(item, "item");
        return new Key(Wire.buffer(2 + group.length + item.length).putShort((short) group.length).put(group).put(item)
                .array(), group.length);
    }

    /** Returns the key of an item, with both parts in UTF-8. */
    public static Key of(String group, String item) {
        return of(Checks.utf8(group, "group"), Checks.utf8(item, "item"));
    }

    static Key decode(byte[] encoded, boolean isItem) {
        int groupSize = isItem ? new Reader(encoded).u16() : -1;
        Key key = new Key(encoded, groupSize);
        Reader.check(!key.hasEmptyPart(), "a key is incomplete");
        return key;
    }

    /** Returns whether the key consists of a group and an item. */
    public boolean isItem() {
        return groupSize >= 0;
    }

    /** Returns the bytes of a plain key. Throws {@link IllegalStateException} for the key of an item. */
    public byte[] bytes() {
        return part(false, 0, encoded.length);
    }

    /** Returns the group. Throws {@link IllegalStateException} for a plain key. */
    public byte[] group() {
        return part(true, 2, 2 + groupSize);
    }

    /** Returns the item. Throws {@link IllegalStateException} for a plain key. */
    public byte[] item() {
        return part(true, 2 + groupSize, encoded.length);
    }

    boolean hasEmptyPart() {
        return isItem() ? groupSize == 0 || encoded.length <= 2 + groupSize : encoded.length == 0;
    }

    private byte[] part(boolean ofItem, int from, int to) {
        if (ofItem != isItem()) {
            throw new IllegalStateException(ofItem ? "a plain key has no group or item" : "use group() and item()");
        }
        return Arrays.copyOfRange(encoded, from, to);
    }

    /** Orders plain keys bytewise, and likewise the items of one group. */
    @Override
    public int compareTo(Key other) {
        return groupSize != other.groupSize ? Integer.compare(groupSize, other.groupSize)
                : Arrays.compareUnsigned(encoded, other.encoded);
    }

    @Override
    public boolean equals(Object other) {
        return other instanceof Key key && groupSize == key.groupSize && Arrays.equals(encoded, key.encoded);
    }

    @Override
    public int hashCode() {
        return hash;
    }

    /** Returns the key as UTF-8 text, or {@code group/item}. */
    @Override
    public String toString() {
        return isItem() ? new String(group(), UTF_8) + "/" + new String(item(), UTF_8) : new String(encoded, UTF_8);
    }
}
