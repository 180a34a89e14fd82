package annulus.internal;

import annulus.RefusedException;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.locks.LockSupport;

/** Tries a new login with a separate engine, so that a rejection does not affect the running calls (rule 6). */
final class LoginTrial implements Loop.Task {
    /** How long a rejected login is tried again, because the nodes may not know its secret yet. */
    private static final long SPREAD_TIME = Loop.SECOND;
    private static final long RETRY_PAUSE = 100 * Loop.MS;

    private final Engine engine;
    private final Login login;
    private final CompletableFuture<Target> target = new CompletableFuture<>();

    private record Target(byte[] cluster, List<Address> addresses) { }

    LoginTrial(Engine engine, Login login) {
        this.engine = engine;
        this.login = login;
    }

    /** Blocks until a node of the engine's cluster has accepted the login, or throws why none has. */
    void run(long timeout) {
        engine.loop.submit(this);
        Target known = engine.await(() -> target, false);
        long end = Loop.time() + SPREAD_TIME;
        while (true) {
            Engine other = new Engine(login.withAddresses(known.addresses), null);
            other.topology.cluster = known.cluster;
            try {
                other.connect(timeout);
                other.close();
                return;
            } catch (RefusedException refusal) {
                if (Loop.time() >= end) {
                    throw refusal;
                }
                LockSupport.parkNanos(RETRY_PAUSE);
            }
        }
    }

    @Override
    public void start() {
        Set<Address> addresses = new LinkedHashSet<>(login.addresses);
        for (Node node : engine.topology.nodes) {
            addresses.add(node.address);
            if (node.givenAddress != null) {
                addresses.add(node.givenAddress);
            }
        }
        target.complete(new Target(engine.topology.cluster, List.copyOf(addresses)));
    }

    @Override
    public void abort() {
        target.completeExceptionally(Failure.local("the client is closed").toException());
    }
}
