package annulus.internal;

import static annulus.internal.Loop.MS;
import static annulus.internal.Loop.SECOND;

import annulus.Status;
import annulus.internal.Connection.State;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.ObjIntConsumer;

/** Opens and closes connections, and tracks which nodes are down (rules 21 to 24). */
final class Cluster {
    private static final long TICK = 20 * MS;
    /** Above this number, only a node without any connection gets a new one. */
    private static final int CONNECTIONS_MAX = 512;

    /** All connections that are not closed. */
    final List<Connection> connections = new ArrayList<>();
    /** Why the last attempt to connect failed, unless one has succeeded since. */
    volatile Failure connectFailure;
    /** Tests replace the sockets here. */
    ObjIntConsumer<Connection> opener = Connection::open;

    private final Engine engine;
    private final Loop loop;
    private final Topology topology;
    private final Seeds seeds;
    private long nextTickAt;
    private boolean isSettled;

    Cluster(Engine engine) {
        this.engine = engine;
        loop = engine.loop;
        topology = engine.topology;
        seeds = new Seeds(engine);
    }

    /** Requests {@link #maintain} before the next wait. Calls move only there, so that handlers do not nest. */
    void onChange() {
        nextTickAt = 0;
    }

    /** Returns the time at which the cluster next needs {@link #maintain}. */
    long nextTickAt() {
        return nextTickAt > 0 && isSettled && engine.dispatcher.isIdle() ? nextTickAt + 600 * SECOND : nextTickAt;
    }

    void maintain() {
        if (loop.now < nextTickAt) {
            return;
        }
        nextTickAt = loop.now + TICK;
        isSettled = !seeds.maintain();
        for (Connection connection : List.copyOf(connections)) {
            connection.checkHealth(topology.nodes.size() > 1 ? 100 * MS : 5 * SECOND);
            isSettled &= connection.state == State.READY && connection.outstanding.count == 0;
        }
        boolean hasFailedNode = false;
        for (Node node : topology.nodes) {
            hasFailedNode |= node.hasFailed;
            if (node.isDown()) {
                engine.bounds.onRerouting(nextTickAt);
            }
            if (node.hasFailed && loop.now >= node.reconnectAt) {
                connect(node, node.failedShard % node.shardCount);
            }
        }
        isSettled &= !hasFailedNode;
        if (!isSettled && topology.hasUsableNode(loop.now)) {
            for (Connection connection : List.copyOf(connections)) {
                if (connection.node != null && connection.node.isDown()) {
                    connection.rerouteQueue();
                    connection.outstanding.toList().forEach(engine.retries::onNodeDown);
                }
            }
        }
        engine.reports.setGauges(engine.active());
        engine.refresher.renegotiate();
        engine.refresher.maintain(hasFailedNode);
        engine.router.routeWaiting();
    }

    void connect(Node node, int shard) {
        if (node.opening == null
                && (connections.size() < CONNECTIONS_MAX || node.hasFailed || node.anyConnection() == null)) {
            Address address = node.prefersGivenAddress && !node.usesIp ? node.givenAddress : node.address;
            node.opening = open(address, node, shard, node.failedAttempts);
        }
    }

    /** Opens a connection that no call needs yet. */
    void connectAhead(Node node, int shard) {
        if (node.connection(shard) == null && connections.size() < CONNECTIONS_MAX) {
            connect(node, shard);
        }
    }

    Connection open(Address address, Node node, int shard, int attempt) {
        Connection connection = new Connection(engine, address, node, shard);
        connections.add(connection);
        isSettled = false;
        opener.accept(connection, attempt);
        return connection;
    }

    void onHello(Connection connection) {
        Hello hello = connection.hello;
        Node node = connection.node;
        if (topology.map != null && !Arrays.equals(hello.cluster, topology.cluster)
                || node != null && node.id != hello.node) {
            connection.close(Failure.local("the address belongs to another node or cluster"));
            return;
        }
        Failure misconfiguration = topology.map == null ? topology.checkDataCentre(hello) : null;
        if (misconfiguration != null) {
            connection.close(misconfiguration);
            return;
        }
        if (node == null) {
            adopt(hello);
            node = topology.findOrAdd(hello.node, connection.address);
            node.givenAddress = connection.address;
            node.prefersGivenAddress |= node.hasFailed;
            connection.node = node;
            connection.shard = hello.shard;
        }
        node.shardCount = hello.shardCount;
        engine.reports.onConnected(node);
        node.hasFailed = false;
        node.isRefusing = false;
        node.forgetFailures();
        node.failedAttempts = 0;
        node.detach(connection);
        connection.negotiate(hello);
        connection.state = State.READY;
        Connection replaced = node.connection(connection.shard);
        node.attach(connection);
        if (replaced != null) {
            retire(replaced);
        }
        connectFailure = null;
        engine.reports.setGauges(engine.active());
        engine.connected.complete(null);
        onChange();
    }

    /** Adopts a reply that contains all lists. */
    void adopt(Hello hello) {
        engine.idempotencyKeys.setClock(hello.wallUs, loop.now);
        engine.catalog.adopt(hello.namespaces);
        engine.active().forEach(each -> each.cluster.adoptNodes(hello));
    }

    private void adoptNodes(Hello hello) {
        topology.adopt(hello);
        for (Connection connection : List.copyOf(connections)) {
            if (connection.node != null && topology.find(connection.node.id) != connection.node) {
                retire(connection);
            }
        }
    }

    void onShuttingDown(Connection connection) {
        if (connection.state == State.READY) {
            markFailed(connection.node, connection.shard, "it is shutting down");
            retire(connection);
        }
    }

    /** Stops using all connections, because the login has changed. */
    void retireAll() {
        connectFailure = null;
        for (Node node : topology.nodes) {
            node.reconnectAt = 0;
            node.forgetFailures();
        }
        List.copyOf(connections).forEach(this::retire);
    }

    private void retire(Connection connection) {
        State previous = connection.state;
        if (previous == State.OPENING) {
            connection.state = State.RETIRED;
            connection.close(Failure.local("the connection was retired"));
        } else if (previous == State.READY) {
            connection.state = State.RETIRED;
            connection.node.detach(connection);
            loop.schedule(0, connection::rerouteQueue);
            onChange();
        }
    }

    void onClosed(Connection connection, State previous, Failure reason) {
        connections.remove(connection);
        Node node = connection.node;
        if (previous == State.OPENING) {
            Failure failure = reason.prefixed("cannot connect to " + connection.address);
            // A failure of TLS has the same status, but precedes the request.
            if (reason.status() == Status.DENIED && engine.login.credential.length == 0
                    && connection.outstanding.count > 0) {
                failure = new Failure(failure.code(), 0, 0,
                        failure.message() + "; in a Java program, pass the login to Client.connect as the address");
            }
            if (connectFailure == null || failure.isRefusal() || !connectFailure.isRefusal()) {
                connectFailure = failure;
            }
            if (node == null) {
                seeds.onFailure(connection.address, failure);
            } else {
                node.isRefusing = !reason.equals(Connection.TIMED_OUT);
                node.usesIp = node.ip != null && !node.ip.equals(connection.ip);
                if (connection.ip == null) {
                    node.prefersGivenAddress = node.givenAddress != null && !node.prefersGivenAddress;
                }
                engine.reports.add(Reports.Counter.CONNECT_FAILURES, 1);
                node.failedAttempts++;
                if (connection.address.equals(node.address)) {
                    node.connectFailure = failure;
                }
                if (connection.address.equals(node.givenAddress)) {
                    node.givenFailure = failure;
                }
            }
        }
        if (node != null) {
            node.detach(connection);
            if (previous == State.OPENING || previous == State.READY && connection.outstanding.count > 0) {
                markFailed(node, connection.shard, reason.describe());
            }
            // The status of a CLOSE is never the result of a request (rule 11).
            Failure lost = Failure.local("lost the connection to " + connection.address + ": " + reason.describe());
            connection.outstanding.toList().forEach(request -> engine.retries.onLost(request, lost));
            loop.schedule(0, connection::rerouteQueue);
        }
        onChange();
    }

    /** Returns the end of an error message. It names a node's own address, because a given one may be obsolete. */
    String describeConnectFailures() {
        if (connectFailure == null) {
            return "";
        }
        String last = "; " + connectFailure.describe();
        List<Failure> own = topology.nodes.stream().map(node -> node.connectFailure).filter(Objects::nonNull).toList();
        return own.isEmpty() || own.contains(connectFailure) ? last : "; " + own.get(0).describe() + last;
    }

    void markFailed(Node node, int shard, String reason) {
        if (!node.hasFailed && !engine.isClosed()) {
            engine.reports.onDown(node, reason);
        }
        node.beforeDown(loop.now);
        node.hasFailed = true;
        node.failedShard = shard;
        long bound = Math.min(SECOND, 50 * MS << Math.min(Math.max(0, node.failedAttempts - 1), 5));
        node.reconnectAt = loop.now + ThreadLocalRandom.current().nextLong(bound);
        onChange();
    }
}
