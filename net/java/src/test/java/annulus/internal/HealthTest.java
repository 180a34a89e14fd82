package annulus.internal;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import annulus.RefusedException;
import annulus.Status;
import java.io.IOException;
import org.junit.jupiter.api.Test;

/** When a node counts as down, and a login as rejected. No connection is opened. */
class HealthTest {
    private static final Address ADDRESS = Address.parse("127.0.0.1:1");

    @Test
    void silenceOfARetiredConnectionKeepsItsNodeUp() throws IOException {
        assertTrue(isDownAfterSilence(Connection.State.READY));
        assertFalse(isDownAfterSilence(Connection.State.RETIRED));
    }

    @Test
    void loginIsNotRejectedWhileANodeMayAcceptIt() {
        Topology topology = new Topology(null);
        Failure denied = new Failure(Status.DENIED.code(), 0, 0, "denied");
        Node rejecting = topology.findOrAdd(1, ADDRESS);
        rejecting.hasFailed = true;
        rejecting.connectFailure = denied;
        Node other = topology.findOrAdd(2, ADDRESS);
        assertNull(topology.denial());
        other.hasFailed = true;
        assertEquals(denied, topology.denial());
    }

    @Test
    void rejectedLoginSendsNothingToASilentNode() throws IOException {
        Engine engine = idleEngine();
        Node silent = engine.topology.findOrAdd(1, ADDRESS);
        silent.silentConnections = 1;
        failToConnect(engine, ADDRESS, engine.topology.findOrAdd(2, ADDRESS),
                new Failure(Status.DENIED.code(), 0, 0, "denied"));
        Call<?> call = new Lookup(engine, "default", 60 * Loop.SECOND);
        call.preferred = new Connection(engine, ADDRESS, silent, 0);
        call.preferred.state = Connection.State.READY;
        engine.router.route(call);
        assertEquals(Status.DENIED, assertInstanceOf(RefusedException.class, call.error).status());
    }

    @Test
    void timeoutNamesACurrentAddress() throws IOException {
        Engine engine = idleEngine();
        Node node = engine.topology.findOrAdd(1, Address.parse("127.0.0.1:2"));
        node.givenAddress = ADDRESS;
        failToConnect(engine, node.address, node, Connection.TIMED_OUT);
        failToConnect(engine, ADDRESS, node, Connection.TIMED_OUT);
        Call<?> call = new Lookup(engine, "default", 1);
        engine.loop.now = call.deadline;
        engine.dispatcher.route(call);
        assertTrue(call.error.getMessage().contains("127.0.0.1:2"), call.error.getMessage());
    }

    private static void failToConnect(Engine engine, Address address, Node node, Failure reason) {
        new Connection(engine, address, node, 0).close(reason);
    }

    private static Engine idleEngine() throws IOException {
        Engine engine = new Engine(Login.parse("127.0.0.1:1", null), null);
        engine.loop.selector.close();
        return engine;
    }

    private static boolean isDownAfterSilence(Connection.State state) throws IOException {
        Engine engine = idleEngine();
        Node node = new Node(1, ADDRESS);
        Connection connection = new Connection(engine, ADDRESS, node, 0);
        connection.state = state;
        connection.outstanding.add(new Request(Wire.CHANGES, null, Wire.HEADER_SIZE, 0));
        for (int second = 1; second <= 3; second++) {
            engine.loop.now = second * Loop.SECOND;
            connection.checkHealth(100 * Loop.MS);
        }
        return node.isDown();
    }
}
