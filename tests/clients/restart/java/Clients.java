package restart;

import io.lettuce.core.RedisURI;
import io.lettuce.core.cluster.api.sync.RedisClusterCommands;
import java.io.PrintStream;
import java.util.ArrayList;
import java.util.Collection;
import java.util.Map;
import java.util.Scanner;
import java.util.Set;
import java.util.TreeMap;
import java.util.UUID;
import java.util.function.BiConsumer;
import java.util.function.IntSupplier;
import java.util.function.UnaryOperator;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.RedisClient;
import redis.clients.jedis.RedisClusterClient;
import redis.clients.jedis.UnifiedJedis;

/** The Java clients of ../run.py. */
final class Clients {
    static final String HOST = "127.0.0.1";
    static final int KEY_COUNT = 200;

    /** The actions of one client. */
    interface Client {
        void use(String name) throws Exception;

        String read(String key);

        Collection<String> list() throws Exception;

        int nodes();
    }

    public static void main(String[] arguments) {
        // The libraries log to the standard output.
        PrintStream out = System.out;
        System.setOut(System.err);
        Map<String, Client> clients = new TreeMap<>();
        // Spring comes first, because it sets the log level.
        out.println("spring spring-cluster jedis jedis-cluster lettuce lettuce-cluster");
        for (Scanner in = new Scanner(System.in); in.hasNext();) {
            String name = in.next();
            String action = in.next();
            int port = Integer.parseInt(arguments[name.endsWith("-cluster") ? 1 : 0]);
            try {
                Client client = clients.computeIfAbsent(name, it -> connect(it, port, arguments[2]));
                out.println("ok " + run(client, name, action));
            } catch (Exception | AssertionError error) {
                out.println((error instanceof Exception ? "error " : "wrong ") + error.toString().replace('\n', ' '));
            }
        }
        System.exit(0);
    }

    static void check(boolean condition, String what) {
        if (!condition) {
            throw new AssertionError("expected that " + what);
        }
    }

    static void roundTrips(String name, BiConsumer<String, String> set, UnaryOperator<String> get) {
        String value = UUID.randomUUID().toString();
        for (int number = 0; number < 10; number++) {
            set.accept(name + ":" + number, value);
            check(value.equals(get.apply(name + ":" + number)), "a read returns the last write");
        }
    }

    private static Object run(Client client, String name, String action) throws Exception {
        if (action.equals("read")) {
            for (int number = 0; number < KEY_COUNT; number++) {
                check("v".equals(client.read("fixed:" + number)), "a key keeps its value");
            }
            return "";
        }
        if (action.equals("use")) {
            client.use(name);
            return "";
        }
        return action.equals("list") ? String.join(" ", client.list()) : client.nodes();
    }

    private static Client connect(String name, int port, String password) {
        var uri = RedisURI.builder().withHost(HOST).withPort(port).withPassword(password.toCharArray()).build();
        return switch (name.replace("idle-", "")) {
            case "spring" -> new SpringClient("port=" + port, password);
            case "spring-cluster" -> new SpringClient("cluster.nodes=" + HOST + ":" + port, password);
            case "jedis" -> jedis(RedisClient.create(HOST, port, null, password), () -> 1);
            case "jedis-cluster" -> {
                var jedis = RedisClusterClient.create(Set.of(new HostAndPort(HOST, port)), null, password);
                yield jedis(jedis, () -> jedis.getClusterNodes().size());
            }
            case "lettuce" -> lettuce(io.lettuce.core.RedisClient.create(uri).connect().sync(), () -> 1);
            case "lettuce-cluster" -> {
                var lettuce = io.lettuce.core.cluster.RedisClusterClient.create(uri);
                yield lettuce(lettuce.connect().sync(), () -> lettuce.getPartitions().size());
            }
            default -> throw new AssertionError("unknown client " + name);
        };
    }

    private static Client jedis(UnifiedJedis db, IntSupplier nodes) {
        return new Client() {
            @Override
            public void use(String name) {
                roundTrips(name, db::set, db::get);
            }

            @Override
            public String read(String key) {
                return db.get(key);
            }

            @Override
            public Collection<String> list() {
                check(db.keys("fixed:*").size() == KEY_COUNT, "KEYS is complete");
                return db.scanIteration(50, "fixed:*").collect(new ArrayList<>());
            }

            @Override
            public int nodes() {
                return nodes.getAsInt();
            }
        };
    }

    private static Client lettuce(RedisClusterCommands<String, String> db, IntSupplier nodes) {
        return new Client() {
            @Override
            public void use(String name) {
                roundTrips(name, db::set, db::get);
            }

            @Override
            public String read(String key) {
                return db.get(key);
            }

            @Override
            public Collection<String> list() {
                return db.keys("fixed:*");
            }

            @Override
            public int nodes() {
                return nodes.getAsInt();
            }
        };
    }
}
