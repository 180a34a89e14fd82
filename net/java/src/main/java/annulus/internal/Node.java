package annulus.internal;

import java.util.Arrays;

/** A node's connections and health. */
final class Node {
    static final int SHARDS_MAX = 4096;

    final int id;
    Address address;
    /** A given address at which the node has answered, or null. */
    Address givenAddress;
    boolean prefersGivenAddress;
    /** Where another node has last reached this one, in case DNS is outdated, or null (rule 61). */
    String ip;
    boolean usesIp;
    int shardCount = 1;
    boolean isLocal = true;

    /** At most one connection is being opened at a time. */
    Connection opening;
    /** Whether the node is down until it answers HELLO on a new connection. */
    boolean hasFailed;
    /** Whether the last attempt to connect failed before its timeout. */
    boolean isRefusing;
    /** Why the last attempt to connect to {@link #address} with the current login failed, or null. */
    Failure connectFailure;
    /** The same for {@link #givenAddress}, which may be obsolete. */
    Failure givenFailure;
    int failedShard;
    int failedAttempts;
    int silentConnections;
    long downSince;
    long reconnectAt;
    long avoidedUntil;

    /** The ready connections, by shard. */
    private Connection[] connections = {};
    private ShardHealth[] shards = {};

    Node(int id, Address address) {
        this.id = id;
        this.address = address;
    }

    /** Takes over what another engine has learned about the same node. */
    void copy(Node other) {
        givenAddress = other.givenAddress;
        prefersGivenAddress = other.prefersGivenAddress;
        ip = other.ip;
        usesIp = other.usesIp;
        shardCount = other.shardCount;
        isLocal = other.isLocal;
        hasFailed = other.isDown();
        isRefusing = other.isRefusing;
        downSince = other.downSince;
    }

    boolean isDown() {
        return hasFailed || silentConnections > 0;
    }

    void forgetFailures() {
        connectFailure = null;
        givenFailure = null;
    }

    void beforeDown(long now) {
        if (!isDown()) {
            downSince = now;
        }
    }

    Connection connection(int shard) {
        return shard >= 0 && shard < connections.length ? connections[shard] : null;
    }

    ShardHealth health(int shard) {
        if (shard >= shards.length) {
            shards = Arrays.copyOf(shards, shard + 1);
        }
        if (shards[shard] == null) {
            shards[shard] = new ShardHealth();
        }
        return shards[shard];
    }

    Connection anyConnection() {
        for (Connection connection : connections) {
            if (connection != null) {
                return connection;
            }
        }
        return null;
    }

    void attach(Connection connection) {
        if (connection.shard >= connections.length) {
            connections = Arrays.copyOf(connections, connection.shard + 1);
        }
        connections[connection.shard] = connection;
    }

    void detach(Connection connection) {
        if (opening == connection) {
            opening = null;
        }
        if (connection(connection.shard) == connection) {
            connections[connection.shard] = null;
        }
    }
}
