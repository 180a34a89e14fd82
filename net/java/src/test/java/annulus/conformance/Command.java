package annulus.conformance;

import static annulus.conformance.Words.decode;
import static annulus.conformance.Words.decodeKey;
import static annulus.conformance.Words.encode;

import annulus.AnnulusException;
import annulus.Batch;
import annulus.Change;
import annulus.Client;
import annulus.ConditionFailedException;
import annulus.Cursor;
import annulus.Entry;
import annulus.Feed;
import annulus.FeedOptions;
import annulus.FeedPage;
import annulus.Key;
import annulus.KeyLock;
import annulus.KeyWatch;
import annulus.Level;
import annulus.LockOptions;
import annulus.MayBeAppliedException;
import annulus.Namespace;
import annulus.NotStartedException;
import annulus.Pages;
import annulus.Range;
import annulus.Value;
import annulus.Version;
import annulus.WriteOptions;
import annulus.WriteResult;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.function.BiFunction;
import java.util.function.Function;
import java.util.function.Supplier;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import java.util.stream.Stream;

/** One command of the conformance kit. */
final class Command {
    /** The number of arguments of each command, and its options. */
    private static final Map<String, List<String>> SYNTAX = Stream.of("get 1 ns timeout", "put 2 ns timeout",
            "delete 1 ns timeout", "sleep 1", "read 1 ns timeout level", "write 2 ns timeout level if context ttl",
            "remove 1 ns timeout level if context", "append 2 ns timeout", "get-many 1 ns timeout",
            "put-many 2 ns timeout", "pipeline 2 ns timeout", "range 1 ns timeout from to prefix reverse limit",
            "delete-range 1 ns timeout from to prefix", "scan 0 ns", "feed 0 ns since prefix", "login 1", "load 3 ns",
            "mode 0 ns", "add 2 ns timeout ttl", "watch 2 ns", "lock 1 ns ttl wait owner", "held 1 ns", "unlock 1 ns")
            .map(line -> List.of(line.split(" "))).collect(Collectors.toMap(words -> words.get(0), words -> words));
    /** By namespace and key. */
    private static final Map<String, KeyLock> LOCKS = new ConcurrentHashMap<>();

    private final Client client;
    private final Map<String, Namespace> namespaces;
    private final List<String> words;
    private final Map<String, String> options = new HashMap<>();

    Command(Client client, Map<String, Namespace> namespaces, List<String> words) {
        this.client = client;
        this.namespaces = namespaces;
        this.words = words;
    }

    String run() {
        List<String> syntax = SYNTAX.get(words.get(0));
        if (syntax == null || words.size() <= Integer.parseInt(syntax.get(1))) {
            return "unsupported";
        }
        for (String option : words.subList(1 + Integer.parseInt(syntax.get(1)), words.size())) {
            String[] parts = option.split("=", 2);
            if (parts.length < 2 || syntax.lastIndexOf(parts[0]) < 2) {
                return "unsupported";
            }
            options.put(parts[0], parts[1]);
        }
        return orError(this::execute);
    }

    private String execute() {
        return switch (words.get(0)) {
            case "get" -> namespace().get(key()).map(value -> "value " + encode(value)).orElse("absent");
            case "put" -> ok(namespace().put(key(), decode(words.get(2))));
            case "delete" -> ok(namespace().delete(key()));
            case "sleep" -> new CompletableFuture<String>().completeOnTimeout("ok", Long.parseLong(words.get(1)),
                    TimeUnit.MILLISECONDS).join();
            case "read" -> read();
            case "write" -> written(namespace().put(key(), decode(words.get(2)), writeOptions()));
            case "remove" -> written(namespace().delete(key(), writeOptions()));
            case "append" -> "value " + encode(namespace().update(key(), this::append).orElseThrow());
            case "get-many" -> getMany();
            case "put-many" -> putMany();
            case "pipeline" -> pipeline();
            case "range" -> entries(namespace().range(range()), key -> encode(key.item()));
            case "delete-range" -> "ok " + namespace().deleteRange(range());
            case "scan" -> entries(namespace().scan(), Words::encode);
            case "feed" -> feed();
            case "mode" -> "ok " + namespace().mode();
            case "add" -> "ok " + namespace().add(key(), Long.parseLong(words.get(2)), writeOptions());
            case "watch" -> watch();
            case "lock" -> lock();
            case "held" -> keptLock().filter(KeyLock::isHeld).isPresent() ? "ok yes" : "ok no";
            case "unlock" -> {
                keptLock().ifPresent(KeyLock::close);
                yield "ok";
            }
            case "login" -> {
                client.login(words.get(1));
                yield "ok";
            }
            default -> "ok " + new Load(namespace(), Integer.parseInt(words.get(1)), Long.parseLong(words.get(2)),
                    Integer.parseInt(words.get(3))).run();
        };
    }

    private Namespace namespace() {
        String name = options.getOrDefault("ns", "default");
        Namespace namespace = namespaces.get(name);
        if (namespace == null) {
            namespace = client.namespace(name);
            namespaces.put(name, namespace);
        }
        namespace = apply("timeout", namespace, (it, ms) -> it.withTimeout(Duration.ofMillis(Long.parseLong(ms))));
        return apply("level", namespace, (it, text) -> {
            Level level = text.equals("quorum") ? Level.QUORUM
                    : text.equals("all") ? Level.ALL : Level.of(Integer.parseInt(text));
            return it.withReadLevel(level).withWriteLevel(level);
        });
    }

    private <T> T apply(String option, T target, BiFunction<T, String, T> change) {
        return options.containsKey(option) ? change.apply(target, options.get(option)) : target;
    }

    private Key key() {
        return decodeKey(words.get(1));
    }

    private WriteOptions writeOptions() {
        WriteOptions result = apply("context", new WriteOptions(), (it, context) -> it.context(decode(context)));
        result = apply("if", result, (it, text) -> text.equals("absent") ? it.ifAbsent()
                : it.ifVersion(Version.parse(text)));
        return apply("ttl", result, (it, ms) -> it.ttl(Duration.ofMillis(Long.parseLong(ms))));
    }

    private Range range() {
        Range range = apply("from", Range.of(decode(words.get(1))), (it, item) -> it.from(decode(item)));
        range = apply("to", range, (it, item) -> it.to(decode(item)));
        range = apply("prefix", range, (it, prefix) -> it.prefix(decode(prefix)));
        range = apply("reverse", range, (it, flag) -> flag.equals("1") ? it.reverse() : it);
        return apply("limit", range, (it, count) -> it.limit(Long.parseLong(count)));
    }

    private String read() {
        Entry entry = namespace().read(key());
        return list("ok " + encode(entry.context()), entry.values().stream().map(value -> encode(value.bytes()) + ","
                + value.version() + "," + value.expiresAt().map(Instant::toEpochMilli).orElse(0L)));
    }

    private byte[] append(Entry entry) {
        byte[] old = entry.value().map(Value::bytes).orElse(new byte[0]);
        byte[] suffix = decode(words.get(2));
        return ByteBuffer.allocate(old.length + suffix.length).put(old).put(suffix).array();
    }

    private String getMany() {
        Batch batch = new Batch();
        Stream.of(words.get(1).split(",")).forEach(key -> batch.read(decodeKey(key)));
        return list("ok", namespace().execute(batch).stream().map(outcome -> orError(() -> state(outcome.entry()))));
    }

    private String putMany() {
        String[] keys = words.get(1).split(",");
        String[] values = words.get(2).split(",");
        Batch batch = new Batch();
        IntStream.range(0, keys.length).forEach(i -> batch.put(decodeKey(keys[i]), decode(values[i])));
        return list("ok", namespace().execute(batch).stream().map(outcome -> orError(() -> ok(outcome.written()))));
    }

    private String pipeline() {
        Namespace namespace = namespace();
        List<CompletableFuture<WriteResult>> puts = Stream.of(words.get(2).split(","))
                .map(value -> namespace.putAsync(key(), decode(value))).toList();
        return list("ok", puts.stream().map(put -> orError(() -> ok(put.join()))));
    }

    private String feed() {
        FeedOptions start = apply("since", new FeedOptions(), (it, cursor) -> it.since(Cursor.parse(cursor)));
        start = apply("prefix", start, (it, prefix) -> it.prefix(decode(prefix)));
        List<Change> changes = new ArrayList<>();
        Optional<Cursor> cursor = Optional.empty();
        try (Feed feed = namespace().feed(start.untilCaughtUp())) {
            while (feed.hasMore()) {
                FeedPage page = feed.nextPage();
                changes.addAll(page.changes());
                cursor = page.cursor();
            }
        }
        return list("ok " + cursor.orElseThrow(), changes.stream().map(change -> encode(change.key()) + ","
                + change.version() + change.value().map(value -> "," + encode(value.bytes())).orElse("")));
    }

    private String watch() {
        try (KeyWatch watch = namespace().watch(key())) {
            return list("ok", IntStream.range(0, Integer.parseInt(words.get(2))).mapToObj(i -> state(watch.next())));
        }
    }

    private String lock() {
        LockOptions how = apply("ttl", new LockOptions(), (it, ms) -> it.ttl(Duration.ofMillis(Long.parseLong(ms))));
        how = apply("wait", how, (it, ms) -> it.maxWait(Duration.ofMillis(Long.parseLong(ms))));
        how = apply("owner", how, (it, text) -> it.owner(new String(decode(text), StandardCharsets.UTF_8)));
        KeyLock lock = namespace().lock(key(), how);
        LOCKS.put(lockName(), lock);
        return "ok " + lock.token();
    }

    private Optional<KeyLock> keptLock() {
        return Optional.ofNullable(LOCKS.get(lockName()));
    }

    private String lockName() {
        return namespace().name() + " " + words.get(1);
    }

    private static String state(Entry entry) {
        return entry.value().map(value -> "value," + encode(value.bytes())).orElse("absent");
    }

    private static String entries(Pages pages, Function<Key, String> name) {
        return list("ok", pages.stream().flatMap(
                entry -> entry.values().stream().map(value -> name.apply(entry.key()) + "," + encode(value.bytes()))));
    }

    private static String list(String head, Stream<String> rest) {
        return Stream.concat(Stream.of(head), rest).collect(Collectors.joining(" "));
    }

    private static String ok(WriteResult result) {
        return "ok";
    }

    private static String written(WriteResult result) {
        return "ok " + result.version() + " " + encode(result.context());
    }

    private static String orError(Supplier<String> action) {
        try {
            return action.get();
        } catch (AnnulusException | CompletionException | IllegalArgumentException thrown) {
            Throwable error = thrown instanceof CompletionException ? thrown.getCause() : thrown;
            System.err.println(error);
            return error instanceof NotStartedException ? "not-started"
                    : error instanceof MayBeAppliedException ? "perhaps"
                    : error instanceof ConditionFailedException ? "condition-false" : "refused";
        }
    }
}
