package annulus.internal;

import java.util.ArrayList;
import java.util.List;

/** Chooses the connection for each attempt (rules 16 to 19). */
final class Router {
    /** How long a call waits for a connection to its node before it accepts another node. */
    private static final long DETOUR_AFTER = 100 * Loop.MS;
    private static final int DOWN = 4;
    private static final int AVOIDED = 2;
    private static final int TRIED = 1;

    private final Engine engine;
    private final Topology topology;
    private List<Call<?>> waiting = new ArrayList<>();
    /** The second result of {@link #choose}: the replica's shard, or -1 if the node is not a replica. */
    private int shard;

    Router(Engine engine) {
        this.engine = engine;
        topology = engine.topology;
    }

    void route(Call<?> call) {
        Connection connection = call.preferred;
        call.preferred = null;
        if (connection == null || connection.state != Connection.State.READY) {
            connection = select(call);
        }
        Failure denial = connection == null || connection.node.isDown() ? topology.denial() : null;
        if (denial != null) {
            call.failure = denial;
            engine.dispatcher.fail(call);
        } else if (connection == null) {
            waiting.add(call);
        } else {
            call.awaitedNode = null;
            connection.enqueue(call);
        }
    }

    void routeWaiting() {
        if (!waiting.isEmpty()) {
            List<Call<?>> calls = waiting;
            waiting = new ArrayList<>();
            calls.forEach(engine.dispatcher::route);
        }
    }

    /** Returns whether a retry would reach a working node that the call has not tried. */
    boolean hasUntriedNode(Call<?> call) {
        return topology.nodes.stream().anyMatch(node -> node.isLocal && !node.isDown() && !call.hasTried(node));
    }

    /** Returns an open connection to a working node that the call, if any, has not tried. */
    Connection healthyConnection(Call<?> call) {
        boolean mayLeave = topology.isLocalLost(engine.loop.now);
        for (Node node : topology.nodes) {
            if ((node.isLocal || mayLeave) && !node.isDown() && (call == null || rank(call, node) == 0)
                    && node.anyConnection() != null) {
                return node.anyConnection();
            }
        }
        return null;
    }

    private Connection select(Call<?> call) {
        Node node = choose(call, false);
        if (node == null || node.isDown()) {
            Node other = choose(call, true);
            if (other == null || other.isDown()) {
                return lastResort(call, node == null ? other : node);
            }
            if (!topology.isLocalLost(engine.loop.now)) {
                return null;
            }
            node = other;
        }
        Connection connection = node.connection(shard);
        if (connection != null) {
            return connection;
        }
        connection = node.anyConnection();
        if (connection == null || shard >= 0) {
            engine.cluster.connect(node, Math.max(0, shard));
        }
        return connection != null ? connection : awaitConnection(call, node);
    }

    private Connection awaitConnection(Call<?> call, Node node) {
        long now = engine.loop.now;
        if (call.awaitedNode != node) {
            call.awaitedNode = node;
            call.awaitedSince = now;
        }
        long waited = now - call.awaitedSince;
        if (waited >= call.deadline - now) {
            engine.cluster.markFailed(node, Math.max(0, shard));
        }
        boolean acceptsDetour = call.opcode == Wire.HELLO || waited >= DETOUR_AFTER && !call.hasLocalCondition();
        return acceptsDetour ? healthyConnection(call) : null;
    }

    /** All nodes are down, but one that is only silent may still reply. */
    private Connection lastResort(Call<?> call, Node chosen) {
        Connection connection = chosen == null ? null : chosen.anyConnection();
        boolean mayLeave = topology.isLocalLost(engine.loop.now);
        for (Node node : topology.nodes) {
            if (connection == null && !call.hasLocalCondition() && (node.isLocal || mayLeave)) {
                connection = node.anyConnection();
            }
        }
        return connection;
    }

    private Node choose(Call<?> call, boolean mayLeave) {
        Node best = null;
        int bestRank = Integer.MAX_VALUE;
        int[] replicas = topology.map.replicas(call.token);
        int replicaCount = replicas.length / 2;
        int nodeCount = topology.nodes.size();
        for (int i = 0; i < replicaCount + nodeCount && bestRank > 0; i++) {
            // The token spreads calls over the nodes that are not replicas.
            Node node = i < replicaCount ? topology.find(replicas[2 * i])
                    : topology.nodes.get(Math.floorMod(call.token + i, nodeCount));
            if (node != null && (node.isLocal || mayLeave) && rank(call, node) < bestRank) {
                best = node;
                bestRank = rank(call, node);
                shard = i < replicaCount ? Integer.remainderUnsigned(replicas[2 * i + 1], node.shardCount) : -1;
            }
        }
        return best;
    }

    private int rank(Call<?> call, Node node) {
        return (node.isDown() ? DOWN : 0) | (engine.loop.now < node.avoidedUntil ? AVOIDED : 0)
                | (call.hasTried(node) ? TRIED : 0);
    }
}
