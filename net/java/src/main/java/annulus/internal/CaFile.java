package annulus.internal;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.util.Arrays;
import java.util.function.Supplier;
import java.util.regex.Pattern;
import javax.net.ssl.SSLContext;

/** Trusts the certificate authorities in the last usable content of a PEM file, which may be replaced at any time. */
public final class CaFile implements Supplier<SSLContext> {
    private static final Pattern BEGIN = Pattern.compile("-----BEGIN ");
    private static final Pattern END = Pattern.compile("-----END .*?-----");

    private final Path file;
    private byte[] content;
    private SSLContext context;

    /** Throws {@link IllegalArgumentException} unless the file is usable now. */
    public CaFile(Path file) {
        this.file = file;
        try {
            read();
        } catch (IOException | GeneralSecurityException e) {
            throw new IllegalArgumentException("cannot read the CA file " + file + ": " + e, e);
        }
    }

    /** Reads the file again, unless it is a pipe, which could block. */
    @Override
    public synchronized SSLContext get() {
        try {
            if (Files.isRegularFile(file)) {
                read();
            }
        } catch (IOException | GeneralSecurityException ignored) {
            // The last usable content stays in use.
        }
        return context;
    }

    private void read() throws IOException, GeneralSecurityException {
        byte[] found = Files.readAllBytes(file);
        if (!Arrays.equals(found, content)) {
            if (endsInsideBlock(new String(found, StandardCharsets.ISO_8859_1))) {
                throw new CertificateException("the file is incomplete: a PEM block has no END line");
            }
            var anchors = CertificateFactory.getInstance("X.509").generateCertificates(new ByteArrayInputStream(found));
            if (anchors.isEmpty()) {
                throw new CertificateException("the file contains no certificate");
            }
            context = Tls.trusting(anchors);
            content = found;
        }
    }

    /** Detects a half-written file, of which some JDKs would use the first certificates. */
    private static boolean endsInsideBlock(String pem) {
        String lastLine = pem.substring(pem.lastIndexOf('\n') + 1);
        return !lastLine.isEmpty() && BEGIN.pattern().startsWith(lastLine)
                || BEGIN.matcher(pem).results().count() > END.matcher(pem).results().count();
    }
}
