package annulus.internal;

/** The ID and mode to which a namespace's name refers at one time. */
public record Binding(int id, boolean isLinearizable) {
    public boolean hasItems() {
        return id < 0;
    }
}
