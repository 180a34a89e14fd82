package annulus.internal;

/** Completes after a time. Unlike a timer of the loop, it can be cancelled. */
public final class Alarm extends LocalCall {
    public Alarm(long nanoseconds) {
        super(null, nanoseconds);
    }
}
