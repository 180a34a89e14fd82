package annulus.internal;

import annulus.Status;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeSet;

/** The nodes and the partition map, as learned from HELLO replies (rules 19 to 21). */
final class Topology {
    final List<Node> nodes = new ArrayList<>();
    /** Zero until the first reply. */
    byte[] cluster = new byte[16];
    long hashSeed;
    /** Null until the first reply. */
    PartitionMap map;
    long version;
    int hint;

    private final Map<Integer, Node> byId = new HashMap<>();
    private String dataCentre;
    private int firstNode;

    Topology(String dataCentre) {
        this.dataCentre = dataCentre;
    }

    Node find(int id) {
        return byId.get(id);
    }

    Node findOrAdd(int id, Address address) {
        Node node = byId.get(id);
        if (node == null) {
            node = new Node(id, address);
            byId.put(id, node);
            nodes.add(node);
        }
        return node;
    }

    /** Takes over what another engine has learned, without its connections. */
    void copy(Topology other) {
        cluster = other.cluster;
        hashSeed = other.hashSeed;
        map = other.map;
        version = other.version;
        hint = other.hint;
        dataCentre = other.dataCentre;
        firstNode = other.firstNode;
        other.nodes.forEach(node -> findOrAdd(node.id, node.address).copy(node));
    }

    /** Adopts the lists of a reply unless they are outdated. */
    void adopt(Hello hello) {
        int order = map == null ? 1 : Long.compareUnsigned(hello.mapVersion, version);
        if (order < 0) {
            return;
        }
        if (map == null) {
            cluster = hello.cluster;
            hashSeed = hello.hashSeed;
            firstNode = hello.node;
        }
        if (order > 0) {
            map = hello.map;
            version = hello.mapVersion;
            hint = 1 + (int) Long.remainderUnsigned(version, 65_535);
        }
        if (dataCentre == null) {
            dataCentre = hello.dataCentres.get(firstNode);
        }
        Set<Integer> listed = new HashSet<>();
        for (Hello.Member member : hello.members) {
            listed.add(member.id());
            String[] addressAndIp = member.address().split(" ", 2);
            Address address = Address.parse(addressAndIp[0]);
            if (address != null && (order > 0 || version == 0 || byId.containsKey(member.id()))) {
                Node node = findOrAdd(member.id(), address);
                if (!address.equals(node.address)) {
                    node.address = address;
                    node.prefersGivenAddress = false;
                    node.ip = null;
                    node.usesIp = false;
                    node.reconnectAt = 0;
                }
                if (node.failedAttempts > 0 && addressAndIp.length > 1 && !addressAndIp[1].equals(node.ip)) {
                    node.ip = addressAndIp[1];
                    node.usesIp = true;
                    node.reconnectAt = 0;
                }
                node.shardCount = Math.max(1, Math.min(member.shardCount(), Node.SHARDS_MAX));
                node.isLocal = dataCentre == null || dataCentre.equals(hello.dataCentres.get(member.id()));
            }
        }
        if (order > 0 && !listed.isEmpty()) {
            byId.keySet().retainAll(listed);
            nodes.removeIf(node -> !listed.contains(node.id));
        }
    }

    /** Returns null unless no node is in the configured data centre. An incomplete map may omit those that are. */
    Failure checkDataCentre(Hello first) {
        Set<String> names = new TreeSet<>(first.dataCentres.values());
        if (dataCentre == null || first.mapVersion == 0 || names.isEmpty() || names.contains(dataCentre)) {
            return null;
        }
        return new Failure(Status.BAD_REQUEST.code(), 0, 0,
                "no node is in the data centre `" + dataCentre + "`; the cluster has " + names);
    }

    /**
     * Returns null unless a node rejects the login, and every other node does too or is down. Nodes learn of a new
     * secret at different times, so one rejection is not enough.
     */
    Failure denial() {
        return refusal(Status.DENIED);
    }

    /** Returns null unless all nodes are down, and one has refused a connection with this status. */
    Failure refusal(Status status) {
        Failure refusal = null;
        for (Node node : nodes) {
            if (!node.isDown()) {
                return null;
            }
            if (node.connectFailure != null && node.connectFailure.status() == status) {
                refusal = node.connectFailure;
            } else if (node.givenFailure != null && node.givenFailure.status() == status) {
                refusal = node.givenFailure;
            }
        }
        return refusal;
    }

    /** Returns whether calls may leave the client's data centre. */
    boolean isLocalLost(long now) {
        return nodes.stream().allMatch(node -> !node.isLocal
                || node.isDown() && (node.isRefusing || now - node.downSince >= Loop.SECOND));
    }

    /** Returns whether calls may use a node that is not down. */
    boolean hasUsableNode(long now) {
        boolean mayLeave = isLocalLost(now);
        return nodes.stream().anyMatch(node -> !node.isDown() && (node.isLocal || mayLeave));
    }
}
