package annulus.ycsb;

import static annulus.Status.NO_NAMESPACE;

import annulus.AnnulusException;
import annulus.Client;
import annulus.Entry;
import annulus.Key;
import annulus.Namespace;
import annulus.Range;
import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.Vector;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.BooleanSupplier;
import site.ycsb.ByteIterator;
import site.ycsb.DB;
import site.ycsb.DBException;
import site.ycsb.Status;

/**
 * Stores each record as one value, in the namespace that the property {@code table} names. YCSB creates an instance for
 * each thread, and all share one client of the cluster in {@code ANNULUS_ADDR}.
 */
public final class AnnulusBinding extends DB {
    private static final int PRINTED_ERRORS_MAX = 20;
    private static final AtomicLong ERRORS = new AtomicLong();

    /** Opened by the first thread. The client lasts until the process ends. */
    private static Namespace namespace;
    private static DBException openError;

    private Groups groups;
    private boolean writesAllFields;

    @Override
    public void init() throws DBException {
        groups = new Groups(Long.parseLong(property("recordcount", "0")));
        writesAllFields = Boolean.parseBoolean(property("writeallfields", "false"));
        synchronized (AnnulusBinding.class) {
            if (namespace == null && openError == null) {
                try {
                    namespace = open();
                } catch (AnnulusException | IllegalArgumentException error) {
                    // YCSB prints the error twice for each thread.
                    openError = new DBException(error.getMessage());
                    openError.setStackTrace(new StackTraceElement[0]);
                }
            }
            if (openError != null) {
                throw openError;
            }
        }
    }

    @Override
    public Status read(String table, String key, Set<String> fields, Map<String, ByteIterator> result) {
        return statusOf(key, () -> {
            Optional<byte[]> value = namespace.get(keyOf(key));
            value.ifPresent(bytes -> result.putAll(Fields.decode(bytes, fields)));
            return value.isPresent();
        });
    }

    @Override
    public Status scan(String table, String start, int count, Set<String> fields,
            Vector<HashMap<String, ByteIterator>> result) {
        return statusOf(start, () -> {
            for (long group = groups.of(start); group < groups.count && result.size() < count; group++) {
                Range range = Range.of(groups.name(group)).from(start).limit(count - result.size());
                for (Entry entry : namespace.range(range)) {
                    result.add(Fields.decode(entry.value().orElseThrow().bytes(), fields));
                }
                // YCSB starts each scan at a record that it has inserted.
                if (result.isEmpty()) {
                    return false;
                }
            }
            return true;
        });
    }

    @Override
    public Status update(String table, String key, Map<String, ByteIterator> values) {
        if (writesAllFields) {
            return insert(table, key, values);
        }
        byte[] changes = Fields.encode(values);
        return statusOf(key, () -> namespace.update(keyOf(key),
                old -> old.value().map(value -> Fields.merge(value.bytes(), changes)).orElse(null)).isPresent());
    }

    @Override
    public Status insert(String table, String key, Map<String, ByteIterator> values) {
        return statusOf(key, () -> {
            namespace.put(keyOf(key), Fields.encode(values));
            return true;
        });
    }

    @Override
    public Status delete(String table, String key) {
        return statusOf(key, () -> {
            namespace.delete(keyOf(key));
            return true;
        });
    }

    private Namespace open() {
        String name = property("table", "usertable");
        boolean scans = Double.parseDouble(property("scanproportion", "0")) > 0;
        Duration timeout = Duration.ofMillis(Long.parseLong(property("annulus.timeout_ms", "10000")));
        Client client = Client.builder(System.getenv().getOrDefault("ANNULUS_ADDR", "127.0.0.1:7301"))
                .timeout(timeout).updateTimeout(timeout)
                .repeatWrites(Boolean.parseBoolean(property("annulus.repeatwrites", "false"))).connect();
        Namespace opened;
        try {
            opened = client.namespace(name);
        } catch (AnnulusException error) {
            if (error.status() != NO_NAMESPACE) {
                throw error;
            }
            client.admin("ns.create", "{\"name\": \"%s\", \"settings\": {}, \"items\": %b}".formatted(name, scans),
                    Duration.ofMinutes(1));
            opened = client.namespace(name);
        }
        if (scans && !opened.hasItems()) {
            throw new IllegalArgumentException(
                    "cannot scan `" + name + "`: it has no ordered items; name a new namespace with -p table=NAME");
        }
        return opened;
    }

    private String property(String name, String fallback) {
        return getProperties().getProperty(name, fallback);
    }

    private Key keyOf(String key) {
        return namespace.hasItems() ? Key.of(groups.name(groups.of(key)), key) : Key.of(key);
    }

    /** The operation returns false if its record is missing. An exception would end YCSB without a report. */
    private static Status statusOf(String key, BooleanSupplier operation) {
        try {
            return operation.getAsBoolean() ? Status.OK : Status.NOT_FOUND;
        } catch (AnnulusException | IllegalArgumentException error) {
            if (ERRORS.incrementAndGet() <= PRINTED_ERRORS_MAX) {
                System.err.println(key + ": " + error.getMessage());
            }
            return Status.ERROR;
        }
    }
}
