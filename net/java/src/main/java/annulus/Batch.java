package annulus;

import annulus.internal.Wire;
import java.util.ArrayList;
import java.util.List;

/**
 * Collects reads and writes for {@link Namespace#execute}. A batch is not atomic: each operation has its own outcome.
 * Operations on one key take effect in their order. A batch can have any size, and is not thread-safe.
 */
public final class Batch {
    final List<Operation> operations = new ArrayList<>();

    /** Creates an empty batch. */
    public Batch() { }

    /** Adds a read of a key's siblings and context. */
    public Batch read(Key key) {
        operations.add(Operation.read(key));
        return this;
    }

    /** Adds a put. */
    public Batch put(Key key, byte[] value) {
        return put(key, value, WriteOptions.NONE);
    }

    /** Adds a put with options. */
    public Batch put(Key key, byte[] value, WriteOptions options) {
        operations.add(Operation.put(key, value, options));
        return this;
    }

    /** Adds a delete. */
    public Batch delete(Key key) {
        return delete(key, WriteOptions.NONE);
    }

    /** Adds a delete with a version condition or a context. */
    public Batch delete(Key key, WriteOptions options) {
        operations.add(Operation.delete(key, options));
        return this;
    }

    /** Returns the number of operations. */
    public int size() {
        return operations.size();
    }

    boolean hasWrites() {
        return operations.stream().anyMatch(operation -> operation.verb() != Wire.GET);
    }
}
