package annulus.internal;

import annulus.NamespaceMode;
import annulus.Status;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.CompletableFuture;

/** The namespaces by name (rule 40). */
public final class Catalog {
    private final Map<String, Entry> entries = new HashMap<>();

    /** What all handles of one namespace share. An entry follows a namespace of its kind that is created again. */
    public static final class Entry {
        final String name;
        final KeyOrder order = new KeyOrder();
        volatile Binding binding;
        /** The error of all calls while the name belongs to a namespace of the other kind, or null. */
        Failure changeOfKind;
        private Entry otherKind;
        private boolean isListed = true;
        private boolean hasWarned;

        private Entry(String name, Binding binding) {
            this.name = name;
            this.binding = binding;
        }

        /** Returns the binding that the name has, or has had, with this ID. */
        public Binding withId(int id) {
            return new Binding(id, binding.mode());
        }

        /** Returns whether the name has received another ID since it had this binding. */
        public boolean hasReplaced(Binding earlier) {
            return binding.id() != earlier.id();
        }

        public boolean hasItems() {
            return binding.hasItems();
        }

        public NamespaceMode mode() {
            return NamespaceMode.values()[Math.min(binding.mode(), NamespaceMode.OTHER.ordinal())];
        }

        /** Logs once. A logger can block, so it runs as a callback. */
        void warnOfCondition(Callbacks callbacks) {
            if (!hasWarned) {
                hasWarned = true;
                String message = "conditions in namespace `" + name + "` are not exact in a cluster, because its "
                        + "mode is " + mode() + "; use a linearizable namespace";
                // The future keeps an exception of the logger from stopping the loop.
                CompletableFuture.runAsync(() -> System.getLogger("annulus").log(System.Logger.Level.WARNING, message),
                        callbacks::add);
            }
        }
    }

    /** Returns null unless the latest list contains the name. */
    Entry find(String name) {
        Entry entry = entries.get(name);
        return entry != null && entry.isListed ? entry : null;
    }

    void adopt(Map<String, Binding> listed) {
        listed.forEach((name, binding) -> {
            Entry entry = entries.get(name);
            if (entry == null || (binding.id() & Integer.MAX_VALUE) > (entry.binding.id() & Integer.MAX_VALUE)) {
                if (entry == null) {
                    entries.put(name, new Entry(name, binding));
                } else if (entry.hasItems() == binding.hasItems()) {
                    entry.binding = binding;
                } else {
                    changeKind(name, entry, binding);
                }
            }
        });
        entries.forEach((name, entry) -> entry.isListed = listed.containsKey(name));
    }

    private void changeKind(String name, Entry old, Binding binding) {
        Entry next = old.otherKind == null ? new Entry(name, binding) : old.otherKind;
        next.binding = binding;
        next.changeOfKind = null;
        next.otherKind = old;
        next.hasWarned |= old.hasWarned;
        entries.put(name, next);
        old.changeOfKind = new Failure(Status.NO_NAMESPACE.code(), 0, 0, "namespace `" + name
                + "` was dropped and created again " + (binding.hasItems() ? "with" : "without")
                + " ordered items; open it again with Client.namespace");
    }
}
