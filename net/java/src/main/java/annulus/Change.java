package annulus;

import java.util.Optional;

/**
 * The latest state of a key in a change feed. Changes can repeat and arrive out of order, so keep the greatest version
 * of each key.
 *
 * @param key the key
 * @param version the version of the put or delete
 * @param value the value, which may have expired, or nothing after a delete
 */
public record Change(Key key, Version version, Optional<Value> value) { }
