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
    static final int KEY_COUNT = 300;

    /** The actions of one client. */
    interface Client {
        void use(String name) throws Exception;

        Collection<String> list() throws Exception;

        int nodes();
    }

    public static void main(String[] arguments) {
        // The libraries log to the standard output.
        PrintStream out = System.out;
        System.setOut(System.err);
        Map<String, Client> clients;
        try {
            clients = connect(Integer.parseInt(arguments[0]), Integer.parseInt(arguments[1]), arguments[2]);
        } catch (RuntimeException error) {
            // Threads of the libraries keep the process alive.
            error.printStackTrace();
            out.close();
            return;
        }
        out.println(String.join(" ", clients.keySet()));
        for (Scanner in = new Scanner(System.in); in.hasNext();) {
            String name = in.next();
            try {
                out.println("ok " + run(clients.get(name), name, in.next()));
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
        for (int number = 0; number < KEY_COUNT; number++) {
            set.accept(name + ":" + number, value);
            check(value.equals(get.apply(name + ":" + number)), "a read returns the last write");
        }
    }

    private static Object run(Client client, String name, String action) throws Exception {
        if (action.equals("use")) {
            client.use(name);
            return "";
        }
        return action.equals("list") ? String.join(" ", client.list()) : client.nodes();
    }

    private static Map<String, Client> connect(int plain, int cluster, String password) {
        Map<String, Client> clients = new TreeMap<>();
        // Spring comes first, because it sets the log level.
        clients.put("spring", new SpringClient("port=" + plain, password));
        clients.put("spring-cluster", new SpringClient("cluster.nodes=" + HOST + ":" + cluster, password));

        clients.put("jedis", jedis(RedisClient.create(HOST, plain, null, password), () -> 1));
        var jedis = RedisClusterClient.create(Set.of(new HostAndPort(HOST, cluster)), null, password);
        clients.put("jedis-cluster", jedis(jedis, () -> jedis.getClusterNodes().size()));

        var uri = RedisURI.builder().withHost(HOST).withPassword(password.toCharArray());
        var single = io.lettuce.core.RedisClient.create(uri.withPort(plain).build());
        clients.put("lettuce", lettuce(single.connect().sync(), () -> 1));
        var lettuce = io.lettuce.core.cluster.RedisClusterClient.create(uri.withPort(cluster).build());
        clients.put("lettuce-cluster", lettuce(lettuce.connect().sync(), () -> lettuce.getPartitions().size()));
        return clients;
    }

    private static Client jedis(UnifiedJedis db, IntSupplier nodes) {
        return new Client() {
            @Override
            public void use(String name) {
                roundTrips(name, db::set, db::get);
            }

            @Override
            public Collection<String> list() {
                check(db.keys("fixed:*").size() == KEY_COUNT, "KEYS is complete");
                return db.scanIteration(20, "fixed:*").collect(new ArrayList<>());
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
