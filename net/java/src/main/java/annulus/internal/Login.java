package annulus.internal;

import java.net.InetAddress;
import java.nio.charset.StandardCharsets;
import java.util.HexFormat;
import java.util.List;
import java.util.function.Supplier;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import javax.net.ssl.SSLContext;

/** Where and how a client connects: addresses, a credential and TLS (rules 1 to 3). */
public final class Login {
    private static final Pattern FORM = Pattern.compile(
            "annulus://([\\w.-]{1,64}):(\\p{XDigit}{40})@([^/?@]+)/?(?:\\?ca=(\\p{XDigit}{64}))?");

    final List<Address> addresses;
    /** Empty without a user. */
    final byte[] credential;
    /** Null without TLS. */
    final Tls tls;

    private Login(List<Address> addresses, byte[] credential, Tls tls) {
        this.addresses = addresses;
        this.credential = credential;
        this.tls = tls;
    }

    /** Parses addresses or a login. A {@code context} that is not null takes precedence over a fingerprint. */
    public static Login parse(String text, Supplier<SSLContext> context) {
        Tls tls = context == null ? null : new Tls(context, false);
        boolean isLogin = text.contains("://") || text.contains("@");
        return isLogin ? parseLogin(text, tls) : new Login(Address.parseList(text), Wire.EMPTY, tls);
    }

    /** Returns the login that replaces this one. A client never stops using TLS. */
    Login rotate(String text) {
        return parseLogin(text, tls);
    }

    Login withAddresses(List<Address> others) {
        return new Login(others, credential, tls);
    }

    boolean wouldExposeSecret(InetAddress peer) {
        return tls == null && credential.length > 0 && !peer.isLoopbackAddress();
    }

    private static Login parseLogin(String text, Tls tls) {
        Matcher parts = FORM.matcher(text.strip());
        if (!parts.matches()) {
            throw new IllegalArgumentException(
                    "invalid login: expected annulus://NAME:SECRET@ADDRESS,ADDRESS/?ca=FINGERPRINT");
        }
        byte[] name = parts.group(1).getBytes(StandardCharsets.US_ASCII);
        byte[] credential = Wire.buffer(22 + name.length).put((byte) 1).put((byte) name.length).put(name)
                .put(HexFormat.of().parseHex(parts.group(2))).array();
        boolean usesFingerprint = parts.group(4) != null && (tls == null || tls.isPinned());
        return new Login(Address.parseList(parts.group(3)), credential,
                usesFingerprint ? Tls.pinned(HexFormat.of().parseHex(parts.group(4))) : tls);
    }
}
