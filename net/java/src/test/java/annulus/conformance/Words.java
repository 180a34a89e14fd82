package annulus.conformance;

import annulus.Key;
import java.io.ByteArrayOutputStream;
import java.util.HexFormat;

/** The encoding of bytes and keys in the lines of the conformance kit. */
final class Words {
    private static final HexFormat HEX = HexFormat.of().withUpperCase();

    private Words() { }

    static byte[] decode(String word) {
        ByteArrayOutputStream bytes = new ByteArrayOutputStream(word.length());
        for (int i = word.equals("%") ? 1 : 0; i < word.length(); i++) {
            if (word.charAt(i) == '%') {
                bytes.write(HexFormat.fromHexDigits(word, i + 1, i + 3));
                i += 2;
            } else {
                bytes.write(word.charAt(i));
            }
        }
        return bytes.toByteArray();
    }

    static Key decodeKey(String word) {
        String[] parts = word.split("/", 2);
        return parts.length == 1 ? Key.of(decode(word)) : Key.of(decode(parts[0]), decode(parts[1]));
    }

    static String encode(byte[] bytes) {
        StringBuilder word = new StringBuilder(bytes.length);
        for (byte next : bytes) {
            if (next >= '!' && next <= '~' && next != '%' && next != ',' && next != '/') {
                word.append((char) next);
            } else {
                word.append('%').append(HEX.toHighHexDigit(next)).append(HEX.toLowHexDigit(next));
            }
        }
        return bytes.length == 0 ? "%" : word.toString();
    }

    static String encode(Key key) {
        return key.isItem() ? encode(key.group()) + "/" + encode(key.item()) : encode(key.bytes());
    }
}
