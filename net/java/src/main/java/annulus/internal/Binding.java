package annulus.internal;

/** The ID and mode, as numbered in HELLO, to which a namespace's name refers at one time. */
public record Binding(int id, int mode) {
    public boolean hasItems() {
        return id < 0;
    }

    boolean isLww() {
        return mode == 0;
    }

    public boolean isLinearizable() {
        return mode == 2;
    }
}
