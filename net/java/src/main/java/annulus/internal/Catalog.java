package annulus.internal;

import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;

/** The namespaces by name (rule 40). Any thread may read the catalog. */
public final class Catalog {
    private final Map<String, Entry> entries = new ConcurrentHashMap<>();

    /** What all handles of one namespace share. An entry follows a namespace that is created again. */
    public static final class Entry {
        final KeyOrder order = new KeyOrder();
        volatile Binding binding;
        private volatile boolean isListed = true;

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
                if (entry != null && entry.hasItems() == binding.hasItems()) {
                    entry.binding = binding;
                } else {
                    entries.put(name, new Entry(binding));
                }
            }
        });
        entries.forEach((name, entry) -> entry.isListed = listed.containsKey(name));
    }
}
