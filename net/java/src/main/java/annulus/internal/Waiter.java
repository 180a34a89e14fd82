package annulus.internal;

import java.security.SecureRandom;

/** Identifies the WATCH requests of one watch or lock call, so that a CANCEL can find them. */
public final class Waiter {
    private static final SecureRandom RANDOM = new SecureRandom();

    public final long id = RANDOM.nextLong();

    /** The connection of the last request that had the ID, or null. Only the loop uses it. */
    Connection connection;
}
