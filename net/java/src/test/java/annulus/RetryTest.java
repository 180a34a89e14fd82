package annulus;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import annulus.internal.MockServer;
import java.io.IOException;
import java.time.Duration;
import org.junit.jupiter.api.Test;

/** The parts of the retry budget that the conformance kit does not require. */
class RetryTest {
    @Test
    void slowAttemptAllowsTwoRetriesWithoutTheBudget() throws IOException {
        Duration patience = Duration.ofSeconds(60);
        try (MockServer server = new MockServer();
                Client client = Client.builder(server.address()).timeout(patience).connectTimeout(patience).connect()) {
            Namespace namespace = client.namespace("default");
            Runnable get = () -> namespace.get(Key.of("busy"));
            String message = assertThrows(NotStartedException.class, get::run).getMessage();
            assertTrue(message.contains("retry budget is empty"), message);
            server.received.clear();
            server.busyDelayMs.set(150);
            assertThrows(NotStartedException.class, get::run);
            assertEquals(1 + 2, server.received.size());
        }
    }
}
