package annulus.internal;

import annulus.Status;
import java.util.HashMap;
import java.util.Map;

/** The namespaces by name (rule 40). */
public final class Catalog {
    private final Map<String, Entry> entries = new HashMap<>();

    /** What all handles of one namespace share. An entry follows a namespace of its kind that is created again. */
    public static final class Entry {
        final KeyOrder order = new KeyOrder();
        volatile Binding binding;
        /** The error of all calls while the name belongs to a namespace of the other kind, or null. */
        Failure changeOfKind;
        private Entry otherKind;
        private boolean isListed = true;

        private Entry(Binding binding) {
            this.binding = binding;
        }

        public boolean hasItems() {
            return binding.hasItems();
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
                    entries.put(name, new Entry(binding));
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
        Entry next = old.otherKind == null ? new Entry(binding) : old.otherKind;
        next.binding = binding;
        next.changeOfKind = null;
        next.otherKind = old;
        entries.put(name, next);
        old.changeOfKind = new Failure(Status.NO_NAMESPACE.code(), 0, 0, "namespace `" + name
                + "` was dropped and created again " + (binding.hasItems() ? "with" : "without")
                + " ordered items; open it again with Client.namespace");
    }
}
