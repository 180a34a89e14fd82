package annulus;

import static annulus.internal.Loop.MS;
import static org.junit.jupiter.api.Assertions.assertEquals;

import annulus.Lane.Position;
import annulus.internal.MockCluster.Received;
import annulus.internal.Wire;
import java.nio.ByteBuffer;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** Where a lane's requests go. Node 0 is the first replica of every token, and would forward them. */
class FeedRoutingTest extends HedgeFixture {
    private static final Position AT_NODE_1 = new Position(1, 0, 7, 100);
    private static final Position AT_NODE_2 = new Position(2, 0, 8, 200);

    private Feed feed;
    private CompletableFuture<FeedPage> page;

    @BeforeEach
    void openFeed() {
        feed = open("lww").feed(new FeedOptions());
        page = feed.nextPageAsync();
    }

    @Test
    void laneFollowsItsPositionAndLeavesEachPausedNode() {
        advance(expect(0, Position.ZERO, 5), AT_NODE_1);
        expect(1, AT_NODE_1, 5);
        cluster.isPaused[1] = true;
        advance(expect(0, Position.ZERO, 400), AT_NODE_2);
        cluster.isPaused[1] = false;
        expect(2, AT_NODE_2, 5);
        cluster.isPaused[2] = true;
        expect(0, Position.ZERO, 400);
    }

    @Test
    void positionAtANodeThatIsDownIsNotSent() {
        Received first = expect(0, Position.ZERO, 5);
        cluster.isDead[1] = true;
        cluster.run(50 * MS);
        advance(first, AT_NODE_1);
        expect(0, Position.ZERO, 5);
    }

    @Test
    void positionAtANodeThatDoesNotAnswerHelloIsNotSent() {
        cluster.isPaused[2] = true;
        advance(expect(0, Position.ZERO, 5), AT_NODE_2);
        expect(0, Position.ZERO, 400);
    }

    @Test
    void busyNodeKeepsTheLaneAndAnUnavailableOneLosesIt() {
        advance(expect(0, Position.ZERO, 5), AT_NODE_1);
        fail(expect(1, AT_NODE_1, 5), Status.BUSY);
        fail(expect(1, AT_NODE_1, 150), Status.UNAVAILABLE);
        expect(0, Position.ZERO, 150);
    }

    @Test
    void positionAtAnUnknownNodeIsForwarded() {
        Position unknown = new Position(9, 0, 7, 100);
        advance(expect(0, Position.ZERO, 5), unknown);
        expect(0, unknown, 5);
    }

    private Received expect(int node, Position position, int withinMs) {
        Received request = next(node, withinMs);
        ByteBuffer body = request.bytes;
        assertEquals(position, new Position(body.getInt(72), body.getInt(76), body.getLong(80), body.getLong(88)));
        return request;
    }

    /** Ends the pass with an empty page, and requests the next page. */
    private void advance(Received request, Position position) {
        request.reply(Wire.OK, Wire.buffer(88 + 16).putLong(32, cluster.timestamp()).putInt(48, position.node())
                .putInt(52, position.shard()).putLong(56, position.ring()).putLong(64, position.offset())
                .put(92, (byte) 1).array());
        result(page);
        page = feed.nextPageAsync();
    }
}
