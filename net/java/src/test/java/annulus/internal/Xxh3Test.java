package annulus.internal;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.nio.charset.StandardCharsets;
import org.junit.jupiter.api.Test;

class Xxh3Test {
    /** The expected digests come from XXH3_64bits_withSeed of libxxhash 0.8.1. */
    @Test
    void hashMatchesTheReferenceLibraryForEveryKeySize() {
        assertEquals(0x300d4b1511d491b6L, digest(0, 0));
        assertEquals(0x8434767bda0904c8L, digest(1, 3));
        assertEquals(0x838f1ad728951e3eL, digest(4, 8));
        assertEquals(0xf232bb6ff9be9e14L, digest(9, 16));
        assertEquals(0xffb9231f666498a7L, digest(17, 128));
        assertEquals(0xbf77eb782698d941L, digest(129, 240));
        assertEquals(0xda0d4c154e3bf831L, digest(241, 1024));
        assertEquals(0x24d3078c6aeec39dL, digest(1025, 4096));
    }

    @Test
    void tokenMatchesTheProtocolPage() {
        assertEquals(0x290e28c1a0401ea4L, Wire.token(1, "user:1".getBytes(StandardCharsets.UTF_8), 0, 6, 7));
    }

    private static long digest(int sizeMin, int sizeMax) {
        int offset = 2;
        byte[] input = new byte[offset + sizeMax];
        for (int i = 0; i < sizeMax; i++) {
            input[offset + i] = (byte) (i * i * 31 + i * 7 + 200);
        }
        long digest = 0;
        for (int size = sizeMin; size <= sizeMax; size++) {
            for (long seed : new long[] {0, 7, 0xf1e2d3c4b5a69788L}) {
                digest = digest * 31 + Xxh3.hash(input, offset, size, seed);
            }
        }
        return digest;
    }
}
