package annulus.internal;

import static annulus.internal.Loop.SECOND;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.ThreadLocalRandom;

/** Decides when to fetch the server metadata again (rules 20, 21 and 40). */
final class Refresher {
    private final Engine engine;
    private boolean isMapRefreshing;
    private long mapPause = SECOND;
    private long mapRefreshAt;
    private long routineRefreshedAt = Loop.time();
    private boolean isLookingUp;
    private List<Runnable> waiting = new ArrayList<>();

    Refresher(Engine engine) {
        this.engine = engine;
    }

    void onOldMap(Connection connection) {
        Loop loop = engine.loop;
        if (isMapRefreshing || loop.now < mapRefreshAt) {
            return;
        }
        isMapRefreshing = true;
        long version = engine.topology.version;
        loop.schedule(loop.now + ThreadLocalRandom.current().nextLong(SECOND), () -> fetch(connection, () -> {
            boolean isNew = engine.topology.version != version;
            mapRefreshAt = loop.now + (isNew ? SECOND : mapPause);
            mapPause = isNew ? SECOND : Math.min(2 * mapPause, 64 * SECOND);
            isMapRefreshing = false;
        }));
    }

    /** Finds new addresses while a node fails. Otherwise only corrects the clock of the idempotency keys. */
    void maintain(boolean hasFailedNode) {
        long now = engine.loop.now;
        if (now - routineRefreshedAt >= (hasFailedNode ? 1 : 600) * SECOND) {
            Connection connection = engine.router.healthyConnection(null);
            if (connection != null) {
                routineRefreshedAt = now;
                fetch(connection, null);
            }
        }
    }

    /** Once a node offers hedging or coordination, requests them on the connections from before the upgrade. */
    void renegotiate() {
        for (Connection connection : List.copyOf(engine.cluster.connections)) {
            if (connection.state == Connection.State.READY && engine.loop.now >= connection.renegotiateAt
                    && (engine.hedges.isOffered && !connection.hasHedging
                            || engine.offersCoordination() && !connection.hello.has(Hello.COORDINATION))) {
                connection.renegotiateAt = engine.loop.now + 10 * SECOND;
                fetch(connection, null);
            }
        }
    }

    /** Runs an action after a lookup that begins now or later. Concurrent refusals share one lookup. */
    void afterLookup(Connection connection, Runnable action) {
        waiting.add(action);
        lookUp(connection);
    }

    private void lookUp(Connection connection) {
        if (isLookingUp || waiting.isEmpty()) {
            return;
        }
        isLookingUp = true;
        List<Runnable> actions = waiting;
        waiting = new ArrayList<>();
        fetch(connection, () -> {
            isLookingUp = false;
            actions.forEach(Runnable::run);
            lookUp(connection);
        });
    }

    private void fetch(Connection connection, Runnable onEnd) {
        Lookup lookup = new Lookup(engine, null, 2 * SECOND);
        lookup.preferred = connection;
        lookup.onEnd = onEnd;
        lookup.start();
    }
}
