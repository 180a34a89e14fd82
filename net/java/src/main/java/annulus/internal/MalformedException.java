package annulus.internal;

/** The server's bytes violate the protocol. The connection is closed. */
public final class MalformedException extends RuntimeException {
    private static final long serialVersionUID = 1;

    MalformedException(String reason) {
        super("invalid data from the server: " + reason);
    }
}
