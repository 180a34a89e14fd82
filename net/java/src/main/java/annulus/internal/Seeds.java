package annulus.internal;

import static annulus.internal.Loop.MS;

import java.util.HashSet;
import java.util.List;
import java.util.Set;

/** Tries the given addresses: at the start, while the map is incomplete, and while all nodes are down. */
final class Seeds {
    private final Engine engine;
    private final Set<Address> refusing = new HashSet<>();
    private int attempts;
    private long nextAttemptAt;

    Seeds(Engine engine) {
        this.engine = engine;
    }

    /** Returns whether the addresses are still needed. */
    boolean maintain() {
        Topology topology = engine.topology;
        List<Address> addresses = engine.login.addresses;
        boolean isCutOff = topology.nodes.stream().allMatch(Node::isDown);
        if (!isCutOff && (topology.version != 0 || addresses.size() == 1)) {
            return false;
        }
        if (engine.loop.now >= nextAttemptAt) {
            Address address = addresses.get(Math.floorMod(attempts, addresses.size()));
            if (engine.cluster.connections.stream().noneMatch(other -> other.address.equals(address)
                    && (other.state == Connection.State.OPENING || !isCutOff))) {
                engine.cluster.open(address, null, Hello.ANY_SHARD, attempts / addresses.size());
            }
            attempts++;
            nextAttemptAt = engine.loop.now + (isCutOff ? 250 * MS : 1000 * MS);
        }
        return true;
    }

    void onFailure(Address address, Failure failure) {
        if (engine.topology.map != null) {
            return;
        }
        if (attempts % engine.login.addresses.size() != 0) {
            nextAttemptAt = 0;
        }
        if (failure.isRefusal() && refusing.add(address) && refusing.containsAll(engine.login.addresses)) {
            engine.connected.completeExceptionally(failure.toException());
        }
    }
}
