package annulus.internal;

import java.util.Arrays;

/** The replicas of each token. */
final class PartitionMap {
    static final int[] NONE = {};

    private final int bits;
    /** The first partition of each run. */
    private final int[] starts;
    private final int[][] replicas;

    PartitionMap(Reader body, int bits, int runCount) {
        Reader.check(runCount <= body.remaining() / 8, "the partition map is truncated");
        this.bits = bits;
        starts = new int[runCount];
        replicas = new int[runCount][];
        long partition = 0;
        for (int run = 0; run < runCount; run++) {
            starts[run] = (int) partition;
            int partitionCount = body.u31();
            Reader.check(partitionCount > 0, "the partition map has an empty run");
            partition += partitionCount;
            int replicaCount = body.u16();
            body.reserved(2);
            Reader pairs = body.slice(8 * replicaCount);
            replicas[run] = new int[2 * replicaCount];
            Arrays.setAll(replicas[run], i -> pairs.i32());
        }
        Reader.check(runCount == 0 || partition == 1 << bits, "the partition map does not cover the ring");
    }

    /** Returns the node ID and the shard of each replica alternately, in order of preference. */
    int[] replicas(long token) {
        if (starts.length == 0) {
            return NONE;
        }
        int run = Arrays.binarySearch(starts, (int) (token >>> 1 >>> 63 - bits));
        return replicas[run < 0 ? -run - 2 : run];
    }
}
