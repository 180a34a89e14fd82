package annulus.internal;

import static annulus.internal.Wire.getLong;

import java.nio.ByteBuffer;
import java.util.HexFormat;

/** The key hash: XXH3-64 with a seed, as defined by the xxHash specification. */
final class Xxh3 {
    private static final long PRIME32_1 = 0x9E3779B1L;
    private static final long PRIME32_2 = 0x85EBCA77L;
    private static final long PRIME32_3 = 0xC2B2AE3DL;
    private static final long PRIME64_1 = 0x9E3779B185EBCA87L;
    private static final long PRIME64_2 = 0xC2B2AE3D27D4EB4FL;
    private static final long PRIME64_3 = 0x165667B19E3779F9L;
    private static final long PRIME64_4 = 0x85EBCA77C2B2AE63L;
    private static final long PRIME64_5 = 0x27D4EB2F165667C5L;
    private static final long PRIME_MX1 = 0x165667919E3779F9L;
    private static final long PRIME_MX2 = 0x9FB21C651E98DF25L;
    private static final byte[] SECRET = HexFormat.of().parseHex(
            "b8fe6c3923a44bbe7c01812cf721ad1cded46de9839097db7240a4a4b7b3671f"
            + "cb79e64eccc0e578825ad07dccff7221b8084674f743248ee03590e6813a264c"
            + "3c2852bb91c300cb88d0658b1b532ea371644897a20df94e3819ef46a9deacd8"
            + "a8fa763fe39c343ff9dcbbc7c70b4f1d8a51e04bcdb45931c89f7ec9d9787364"
            + "eac5ac8334d3ebc3c581a0fffa1363eb170ddd51b7f0da49d316552629d4689e"
            + "2b16be587d47a1fc8ff8b8d17ad031ce45cb3a8f95160428afd7fbcabb4b407e");

    private Xxh3() { }

    static long hash(byte[] input, int at, int size, long seed) {
        if (size > 16) {
            return size > 240 ? large(input, at, size, seed) : medium(input, at, size, seed);
        }
        int end = at + size;
        if (size > 8) {
            long low = (secretPair(24) + seed) ^ getLong(input, at);
            long high = (secretPair(40) - seed) ^ getLong(input, end - 8);
            return avalanche(size + Long.reverseBytes(low) + high + fold(low, high));
        }
        if (size > 3) {
            long mixedSeed = seed ^ (long) Integer.reverseBytes((int) seed) << 32;
            long value = (secretPair(8) - mixedSeed) ^ (word(input, end - 4) | word(input, at) << 32);
            value = (value ^ Long.rotateLeft(value, 49) ^ Long.rotateLeft(value, 24)) * PRIME_MX2;
            value = (value ^ ((value >>> 35) + size)) * PRIME_MX2;
            return value ^ value >>> 28;
        }
        long value = seed ^ secretPair(56);
        if (size > 0) {
            long combined = input[end - 1] & 0xffL | size << 8 | (input[at] & 0xffL) << 16
                    | (input[at + size / 2] & 0xffL) << 24;
            value = ((word(SECRET, 0) ^ word(SECRET, 4)) + seed) ^ combined;
        }
        value = (value ^ value >>> 33) * PRIME64_2;
        value = (value ^ value >>> 29) * PRIME64_3;
        return value ^ value >>> 32;
    }

    private static long medium(byte[] input, int at, int size, long seed) {
        long sum = size * PRIME64_1;
        int lastChunk = at + size - 16;
        if (size <= 128) {
            for (int i = 0; i <= (size - 1) / 32; i++) {
                sum += mix(input, at + 16 * i, 32 * i, seed) + mix(input, lastChunk - 16 * i, 32 * i + 16, seed);
            }
            return avalanche(sum);
        }
        for (int i = 0; i < 8; i++) {
            sum += mix(input, at + 16 * i, 16 * i, seed);
        }
        sum = avalanche(sum);
        for (int i = 8; i < size / 16; i++) {
            sum += mix(input, at + 16 * i, 16 * (i - 8) + 3, seed);
        }
        return avalanche(sum + mix(input, lastChunk, 119, seed));
    }

    private static long large(byte[] input, int at, int size, long seed) {
        ByteBuffer derived = Wire.buffer(SECRET.length);
        for (int i = 0; i < SECRET.length; i += 16) {
            derived.putLong(getLong(SECRET, i) + seed).putLong(getLong(SECRET, i + 8) - seed);
        }
        byte[] secret = derived.array();
        long[] lanes = {PRIME32_3, PRIME64_1, PRIME64_2, PRIME64_3, PRIME64_4, PRIME32_2, PRIME64_5, PRIME32_1};
        for (int stripe = 0; stripe < (size - 1) / 64; stripe++) {
            accumulate(lanes, input, at + 64 * stripe, secret, stripe % 16 * 8);
            if (stripe % 16 == 15) {
                for (int i = 0; i < 8; i++) {
                    lanes[i] = (lanes[i] ^ lanes[i] >>> 47 ^ getLong(secret, 128 + 8 * i)) * PRIME32_1;
                }
            }
        }
        accumulate(lanes, input, at + size - 64, secret, 121);
        long sum = size * PRIME64_1;
        for (int i = 0; i < 8; i += 2) {
            sum += fold(lanes[i] ^ getLong(secret, 11 + 8 * i), lanes[i + 1] ^ getLong(secret, 19 + 8 * i));
        }
        return avalanche(sum);
    }

    private static void accumulate(long[] lanes, byte[] input, int at, byte[] secret, int secretAt) {
        for (int i = 0; i < 8; i++) {
            long data = getLong(input, at + 8 * i);
            long keyed = data ^ getLong(secret, secretAt + 8 * i);
            lanes[i ^ 1] += data;
            lanes[i] += (keyed & 0xffffffffL) * (keyed >>> 32);
        }
    }

    private static long mix(byte[] input, int at, int secretAt, long seed) {
        return fold(getLong(input, at) ^ (getLong(SECRET, secretAt) + seed),
                getLong(input, at + 8) ^ (getLong(SECRET, secretAt + 8) - seed));
    }

    /** Returns the XOR of both halves of the unsigned 128-bit product. */
    private static long fold(long left, long right) {
        return left * right ^ (Math.multiplyHigh(left, right) + (left >> 63 & right) + (right >> 63 & left));
    }

    private static long avalanche(long value) {
        long product = (value ^ value >>> 37) * PRIME_MX1;
        return product ^ product >>> 32;
    }

    private static long secretPair(int at) {
        return getLong(SECRET, at) ^ getLong(SECRET, at + 8);
    }

    private static long word(byte[] bytes, int at) {
        return Wire.getInt(bytes, at) & 0xffffffffL;
    }
}
