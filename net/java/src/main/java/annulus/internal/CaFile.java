package annulus.internal;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.util.Arrays;
import java.util.function.Supplier;
import javax.net.ssl.SSLContext;

/** Trusts the certificate authorities in the last usable content of a PEM file, which may be replaced at any time. */
public final class CaFile implements Supplier<SSLContext> {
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
            var anchors = CertificateFactory.getInstance("X.509").generateCertificates(new ByteArrayInputStream(found));
            if (anchors.isEmpty()) {
                throw new CertificateException("the file contains no certificate");
            }
            context = Tls.trusting(anchors);
            content = found;
        }
    }
}
