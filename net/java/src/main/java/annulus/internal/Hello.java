package annulus.internal;

import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/** The HELLO request, and the server metadata of its reply. */
public final class Hello {
    public static final int ONCE = 1;
    public static final int MAP = 2;
    public static final int MOMENT = 4;
    public static final int NO_CONTEXT = 8;
    public static final int GROWTH = 16;
    public static final int READS = 32;
    public static final int ITEMS = 64;
    public static final int CHANGES = 128;
    public static final int DEADLINE = 256;
    public static final int ADD = 1024;
    public static final int WATCH = 2048;
    public static final int COORDINATION = 32768;

    static final int HEDGE = 512;
    static final int SHARES = 4096;
    static final int IPS = 8192;
    static final int HEDGED = 16384;
    static final int ANY_SHARD = -1;
    static final int ALL_LISTS = 15;
    static final int LIST_IPS = 16;

    private static final int FEATURES = ONCE | MAP | MOMENT | NO_CONTEXT | GROWTH | READS | ITEMS | CHANGES | DEADLINE
            | HEDGE | ADD | WATCH | SHARES | IPS | HEDGED | COORDINATION;
    private static final long MAGIC = 0x0053554c554e4e41L;
    private static final byte[] NAME = "annulus-java".getBytes(StandardCharsets.UTF_8);

    public final int keySizeMax;
    public final int valueSizeMax;
    public final int contextSizeMax;
    public final long ttlMsMax;

    final int shardCount;
    final int shard;
    final int node;
    final byte[] cluster;
    final long hashSeed;
    final long mapVersion;
    final long wallUs;
    final long hedgeDelayUs;
    final int batchCountMax;
    final int messageSizeMax;
    final int inFlightMax;
    final int inFlightBytesMax;
    final PartitionMap map;
    final List<Member> members = new ArrayList<>();
    /** By node ID. */
    final Map<Integer, String> dataCentres = new HashMap<>();
    final Map<String, Binding> namespaces = new HashMap<>();

    private long features;

    record Member(int id, int shardCount, String address) { }

    public Hello(Reader body) {
        Reader.check(body.i64() == MAGIC && body.u16() == 1, "not version 1 of the Annulus protocol");
        int partitionBits = body.u16();
        shardCount = body.u31();
        shard = body.u31();
        Reader.check(partitionBits <= 19 && shard < shardCount && shardCount <= Node.SHARDS_MAX, "invalid HELLO");
        node = body.i32();
        features = body.i64();
        cluster = body.bytes(16);
        hashSeed = body.i64();
        mapVersion = body.i64();
        wallUs = body.i64();
        keySizeMax = Math.min(body.u31(), 0xffff);
        valueSizeMax = Math.min(body.u31(), 1 << 30);
        batchCountMax = body.u31();
        messageSizeMax = Math.min(body.u31(), 1 << 30);
        inFlightMax = body.u31();
        inFlightBytesMax = body.u31();
        int runCount = body.u31();
        int nodeCount = body.u16();
        int namespaceCount = body.u16();
        map = new PartitionMap(body, partitionBits, runCount);
        for (int i = 0; i < nodeCount; i++) {
            members.add(new Member(body.i32(), body.u31(), body.text(body.u16())));
        }
        for (int i = 0; i < namespaceCount; i++) {
            Binding binding = new Binding(body.i32(), body.u8());
            body.reserved(1);
            namespaces.put(body.text(body.u16()), binding);
        }
        Reader limits = has(GROWTH) ? body.slice(body.u31()) : null;
        ttlMsMax = limits == null ? 1L << 45 : limits.i64();
        contextSizeMax = limits == null ? 512 : Math.min(limits.u31(), 0xffff);
        boolean hasHedgeDelay = limits != null && limits.remaining() >= 24;
        if (hasHedgeDelay) {
            limits.skip(20);
        }
        hedgeDelayUs = hasHedgeDelay ? Integer.toUnsignedLong(limits.i32()) : 0;
        if (body.remaining() > 0) {
            for (Member member : members) {
                dataCentres.put(member.id, body.text(body.u16()));
                body.skip(body.u16());
            }
        }
        body.finish();
    }

    /** Returns whether the connection has all of these features. */
    public boolean has(int wanted) {
        return (features & wanted) == wanted;
    }

    /** COORDINATION depends on the cluster's format version, so it can first appear in a later reply. */
    void adoptCoordination(Hello later) {
        features = features & ~COORDINATION | later.features & COORDINATION;
    }

    static byte[] request(int shard, byte[] cluster, int lists, byte[] credential) {
        return Wire.buffer(48 + NAME.length + credential.length).putLong(MAGIC).putShort((short) 1).putShort((short) 1)
                .putInt(shard).putLong(FEATURES).put(cluster).putInt(lists).putShort((short) NAME.length)
                .putShort((short) credential.length).put(NAME).put(credential).array();
    }
}
