package annulus.internal;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import annulus.Status;
import java.io.IOException;
import java.util.List;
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
        topology.findOrAdd(1, ADDRESS).connectFailure = denied;
        Node other = topology.findOrAdd(2, ADDRESS);
        assertNull(topology.denial());
        other.connectFailure = Connection.TIMED_OUT;
        assertEquals(denied, topology.denial());
    }

    private static boolean isDownAfterSilence(Connection.State state) throws IOException {
        Engine engine = new Engine(Login.parse("127.0.0.1:1", null), null);
        engine.loop.selector.close();
        Node node = new Node(1, ADDRESS);
        Connection connection = new Connection(engine, ADDRESS, node, 0);
        connection.state = state;
        connection.outstanding.add(new Request(Wire.CHANGES, List.of(), Wire.HEADER_SIZE, 0));
        for (int second = 1; second <= 3; second++) {
            engine.loop.now = second * Loop.SECOND;
            connection.checkHealth(100 * Loop.MS);
        }
        return node.isDown();
    }
}
