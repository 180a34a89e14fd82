package annulus.internal;

import annulus.Status;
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
    private List<Attempt> waiting = new ArrayList<>();
    /** The shard that was chosen together with a node, or -1 if that node is not a replica. */
    private int shard;

    /** Which of the working local replicas can be a substitute. */
    private enum Candidates { ALL, READY_FOR_HEDGE }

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
        Failure denial = connection == null || connection.node.isDown() ? refusal(call) : null;
        if (denial != null) {
            call.failure = denial;
            engine.dispatcher.fail(call);
        } else {
            enqueue(call, connection);
        }
    }

    private Failure refusal(Call<?> call) {
        Failure denial = topology.denial();
        return denial == null && call.endsAtOtherCluster ? topology.refusal(Status.WRONG_CLUSTER) : denial;
    }

    /** Queues the call's next attempt, in place of any queued one. With null, the attempt waits for a connection. */
    void enqueue(Call<?> call, Connection connection) {
        Attempt attempt = new Attempt(call, connection, engine.loop.now);
        call.unqueue();
        call.queued = attempt;
        call.body = null;
        engine.hedges.onRouted(attempt);
        if (connection == null) {
            waiting.add(attempt);
            return;
        }
        call.awaitedNode = null;
        call.needsUntriedNode = false;
        connection.enqueue(attempt);
        if (connection.hasHedging && call.hasPromptReply()) {
            attempt.isDetour = call.isWrite() && isDetour(call, connection.node);
            if (attempt.isDetour && call.binding.isLww()) {
                engine.bounds.onRerouting(engine.loop.now);
            }
            connectToNextReplica(call, connection.node);
        }
    }

    void routeWaiting() {
        if (!waiting.isEmpty()) {
            List<Attempt> attempts = waiting;
            waiting = new ArrayList<>();
            attempts.forEach(engine.dispatcher::reroute);
        }
    }

    /** Returns an open connection to the best replica that the call does not await, or null. */
    Connection hedgeTarget(Call<?> call) {
        if (call.isRefused || engine.loop.now < call.retryAt) {
            return null;
        }
        call.replicas = topology.map.replicas(call.token);
        Node node = substitute(call, Candidates.READY_FOR_HEDGE);
        return node == null ? null : connectionTo(node, shard);
    }

    /** Returns the health of the shard that executes the call, which may not be that of the connection. */
    ShardHealth health(Call<?> call, Connection connection) {
        Node node = connection.node;
        for (int i = 0; i < call.replicas.length; i += 2) {
            if (call.replicas[i] == node.id) {
                return node.health(shardOf(call, i, node));
            }
        }
        return node.health(connection.shard);
    }

    boolean hasSeveralReplicas(Call<?> call) {
        return call.replicas.length / 2 > 1 && topology.nodes.size() > 1;
    }

    /** Returns whether a working local replica is neither tried nor awaited. */
    boolean hasUntriedReplica(Call<?> call) {
        for (int i = 0; i < call.replicas.length; i += 2) {
            Node node = workingReplica(call, i);
            if (node != null && !call.hasTried(node) && !call.awaits(node)) {
                return true;
            }
        }
        return false;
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
        call.replicas = topology.map.replicas(call.token);
        Call.Source source = call.source();
        Node node = source == null ? null : topology.find(source.node());
        if (node != null && node.isDown()) {
            call.forgetSource();
        } else if (node != null && node.isLocal) {
            return selectSource(call, node, Integer.remainderUnsigned(source.shard(), node.shardCount));
        }
        return selectByToken(call);
    }

    /** Any other node would forward a feed's request to the source, and hide a pause of that node from this client. */
    private Connection selectSource(Call<?> call, Node node, int sourceShard) {
        shard = sourceShard;
        Connection connection = connectionTo(node, shard);
        connection = connection != null ? connection : awaitConnection(call, node);
        if (connection != null && connection.node != node) {
            call.forgetSource();
        }
        return connection;
    }

    private Connection selectByToken(Call<?> call) {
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
        } else if (call.needsUntriedNode || shard >= 0
                && (isSlow(call, node.health(shard)) || isUnavailable(call, node))) {
            Node other = substitute(call, Candidates.ALL);
            node = other != null ? other : node;
        }
        Connection connection = connectionTo(node, shard);
        return connection != null ? connection : awaitConnection(call, node);
    }

    /** Returns the connection to a shard. If there is none, opens one, and returns another to the node or null. */
    private Connection connectionTo(Node node, int wanted) {
        Connection connection = node.connection(wanted);
        if (connection == null) {
            connection = node.anyConnection();
            if (connection == null || wanted >= 0) {
                engine.cluster.connect(node, Math.max(0, wanted));
            }
        }
        return connection;
    }

    /** Keeps a handshake from delaying a hedge. */
    private void connectToNextReplica(Call<?> call, Node used) {
        for (int i = 0; i < call.replicas.length; i += 2) {
            Node node = call.replicas[i] == used.id ? null : workingReplica(call, i);
            if (node != null) {
                engine.cluster.connectAhead(node, shardOf(call, i, node));
                if (!node.health(shardOf(call, i, node)).isSlow(engine.loop.now)) {
                    return;
                }
            }
        }
    }

    private Connection awaitConnection(Call<?> call, Node node) {
        long now = engine.loop.now;
        if (call.awaitedNode != node) {
            call.awaitedNode = node;
            call.awaitedSince = now;
        }
        long waited = now - call.awaitedSince;
        if (waited >= call.deadline - now) {
            engine.cluster.markFailed(node, Math.max(0, shard), "connecting takes too long");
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
        int[] replicas = call.replicas;
        int replicaCount = replicas.length / 2;
        int nodeCount = topology.nodes.size();
        for (int i = 0; i < replicaCount + nodeCount && bestRank > 0; i++) {
            // The token spreads calls over the nodes that are not replicas.
            Node node = i < replicaCount ? topology.find(replicas[2 * i])
                    : topology.nodes.get(Math.floorMod(call.token + i, nodeCount));
            if (node != null && (node.isLocal || mayLeave) && rank(call, node) < bestRank) {
                best = node;
                bestRank = rank(call, node);
                shard = i < replicaCount ? shardOf(call, 2 * i, node) : -1;
            }
        }
        return best;
    }

    /**
     * Chooses among the working local replicas, or returns null. A shard that was slow but responds again is better
     * than a node that has failed this call, or a node without peers would attract all retries by refusing quickly.
     */
    private Node substitute(Call<?> call, Candidates candidates) {
        Node best = null;
        int bestRank = Integer.MAX_VALUE;
        for (int i = 0; i < call.replicas.length && bestRank > 0; i += 2) {
            Node node = workingReplica(call, i);
            if (node == null || call.needsUntriedNode && call.hasTried(node)
                    || candidates == Candidates.READY_FOR_HEDGE && !acceptsHedge(call, node, shardOf(call, i, node))) {
                continue;
            }
            ShardHealth health = node.health(shardOf(call, i, node));
            boolean isSlow = isSlow(call, health);
            int rank = (isUnavailable(call, node) ? 16 : 0) | (isSlow && health.strandedRequests > 0 ? 8 : 0)
                    | (call.hasTried(node) ? 4 : 0) | (isSlow ? 2 : 0) | (engine.loop.now < node.avoidedUntil ? 1 : 0);
            if (rank < bestRank || rank == bestRank && isSlow && health.receivedAt > best.health(shard).receivedAt) {
                best = node;
                bestRank = rank;
                shard = shardOf(call, i, node);
            }
        }
        return best;
    }

    private boolean acceptsHedge(Call<?> call, Node node, int replicaShard) {
        // A capped hedge that gets stranded would void the acknowledgement of the earlier attempt.
        if (call.awaits(node) || call.isCapped() && node.health(replicaShard).strandedRequests > 0
                || call.hasTried(node) && engine.loop.now < call.triedRetryAt) {
            return false;
        }
        Connection connection = connectionTo(node, replicaShard);
        return connection != null && connection.hasHedging
                && (call.idempotencyKey == null || connection.hello.has(call.idempotencyFeatures));
    }

    /** Slowness moves neither a condition that only one node checks, nor a feed, which would lose its position. */
    private boolean isSlow(Call<?> call, ShardHealth health) {
        return health.isSlow(engine.loop.now) && !call.hasLocalCondition() && call.opcode != Wire.CHANGES;
    }

    /** A node without peers refuses at once, so it never looks slow. */
    private boolean isUnavailable(Call<?> call, Node node) {
        return node == call.unavailableNode && engine.hedges.isOffered && !call.hasLocalCondition()
                && call.opcode != Wire.CHANGES;
    }

    private boolean isDetour(Call<?> call, Node chosen) {
        for (int i = 0; i < call.replicas.length && call.replicas[i] != chosen.id; i += 2) {
            Node node = topology.find(call.replicas[i]);
            if (node != null && node.isLocal) {
                return true;
            }
        }
        return false;
    }

    /** Returns the node at an even index of the call's replicas, or null unless it is local and not down. */
    private Node workingReplica(Call<?> call, int index) {
        Node node = topology.find(call.replicas[index]);
        return node != null && node.isLocal && !node.isDown() ? node : null;
    }

    private static int shardOf(Call<?> call, int index, Node node) {
        return Integer.remainderUnsigned(call.replicas[index + 1], node.shardCount);
    }

    private int rank(Call<?> call, Node node) {
        return (node.isDown() ? DOWN : 0) | (engine.loop.now < node.avoidedUntil ? AVOIDED : 0)
                | (call.hasTried(node) ? TRIED : 0);
    }
}
