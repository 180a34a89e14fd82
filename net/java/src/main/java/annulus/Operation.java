package annulus;

import annulus.internal.Wire;
import java.util.Objects;

/** The arguments of a get, put or delete. The value is a copy, because the loop encodes it later. */
record Operation(int verb, Key key, byte[] value, WriteOptions options) {
    Operation {
        Objects.requireNonNull(key, "key");
        Objects.requireNonNull(options, "options");
    }

    static Operation read(Key key) {
        return new Operation(Wire.GET, key, Wire.EMPTY, WriteOptions.NONE);
    }

    static Operation put(Key key, byte[] value, WriteOptions options) {
        return new Operation(Wire.PUT, key, Objects.requireNonNull(value, "value").clone(), options);
    }

    static Operation add(Key key, long delta, WriteOptions options) {
        return new Operation(Wire.PUT, key, Wire.buffer(Long.BYTES).putLong(delta).array(), options);
    }

    static Operation delete(Key key, WriteOptions options) {
        return new Operation(Wire.DELETE, key, Wire.EMPTY, options);
    }
}
