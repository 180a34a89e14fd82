package annulus.internal;

import java.lang.invoke.MethodHandles;
import java.lang.invoke.VarHandle;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;

/** Constants and little-endian primitives of the protocol. */
public final class Wire {
    public static final int HELLO = 1;
    public static final int PING = 2;
    public static final int GET = 3;
    public static final int PUT = 4;
    public static final int DELETE = 5;
    public static final int BATCH = 6;
    public static final int SCAN = 7;
    public static final int ADMIN = 9;
    public static final int CHANGES = 12;

    public static final int OK = 0;
    public static final int NOT_FOUND = 1;
    public static final int CONDITION_FALSE = 2;

    /** The protocol's epoch, 2024-01-01T00:00:00Z, in milliseconds since 1970. */
    public static final long EPOCH_MS = 1_704_067_200_000L;
    public static final byte[] EMPTY = {};
    public static final int BODY_SIZE_MAX = 32_768;

    static final int REPLY = 0x80;
    static final int EVENT = 0xfe;
    static final int CLOSE = 0xff;

    static final int SLICE = 1;
    static final int OLD_MAP = 2;
    static final int HOT = 8;
    static final int ABSOLUTE = 16;
    static final int HEDGED = 32;

    static final int HEADER_SIZE = 24;

    /** Not a constant of {@code Status}, because applications may switch over that enum exhaustively. */
    static final int PAST_CAP = 106;

    static final int REPEATED = 1 << 12;
    static final int DIRECT = 1 << 13;
    static final int BOUNDS = 1 << 14;

    private static final VarHandle INT = MethodHandles.byteArrayViewVarHandle(int[].class, ByteOrder.LITTLE_ENDIAN);
    private static final VarHandle LONG = MethodHandles.byteArrayViewVarHandle(long[].class, ByteOrder.LITTLE_ENDIAN);

    private Wire() { }

    public static ByteBuffer buffer(int size) {
        return ByteBuffer.allocate(size).order(ByteOrder.LITTLE_ENDIAN);
    }

    /** Returns the lowest token of the namespace's placement group. */
    public static long firstToken(int namespace) {
        return (long) (namespace & 7) << 61;
    }

    public static long token(int namespace, byte[] bytes, int offset, int size, long seed) {
        return firstToken(namespace) | Xxh3.hash(bytes, offset, size, seed) >>> 3;
    }

    /** Adds flags to the body of a PUT or DELETE. */
    static void addFlags(byte[] write, int flags) {
        putInt(write, 8, getInt(write, 8) | flags);
    }

    /** Stores bounds in the ONCE field, which directly precedes the key and the value. */
    static void setBounds(byte[] write, long floor, long cap) {
        int keyOffset = write.length - getInt(write, 12) - (getInt(write, 8) >>> 16);
        LONG.set(write, keyOffset - 16, floor);
        LONG.set(write, keyOffset - 8, cap);
        addFlags(write, BOUNDS);
    }

    static int getInt(byte[] bytes, int offset) {
        return (int) INT.get(bytes, offset);
    }

    static long getLong(byte[] bytes, int offset) {
        return (long) LONG.get(bytes, offset);
    }

    static void putInt(byte[] bytes, int offset, int value) {
        INT.set(bytes, offset, value);
    }
}
