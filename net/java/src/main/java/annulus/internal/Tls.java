package annulus.internal;

import java.io.IOException;
import java.net.Socket;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.MessageDigest;
import java.security.cert.Certificate;
import java.security.cert.CertificateException;
import java.security.cert.X509Certificate;
import java.util.Collection;
import java.util.List;
import java.util.function.Supplier;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLEngine;
import javax.net.ssl.SSLParameters;
import javax.net.ssl.TrustManager;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509ExtendedTrustManager;

/** Verifies servers, either by their host names or by the fingerprint of their certificate authority (rule 2). */
public record Tls(Supplier<SSLContext> context, boolean isPinned) {
    static SSLContext trusting(Collection<? extends Certificate> anchors) throws GeneralSecurityException, IOException {
        return newContext(trustManager(anchors));
    }

    static Tls pinned(byte[] fingerprint) {
        try {
            SSLContext context = newContext(new PinnedTrust(fingerprint));
            return new Tls(() -> context, true);
        } catch (GeneralSecurityException e) {
            throw new IllegalStateException("this JVM does not support TLS 1.3", e);
        }
    }

    SSLEngine newEngine(Address address) {
        String name = isPinned ? "node.annulus.internal" : address.host();
        SSLEngine engine = context.get().createSSLEngine(name, address.port());
        engine.setUseClientMode(true);
        SSLParameters parameters = engine.getSSLParameters();
        parameters.setProtocols(new String[] {"TLSv1.3"});
        parameters.setApplicationProtocols(new String[] {"annulus"});
        parameters.setEndpointIdentificationAlgorithm("HTTPS");
        engine.setSSLParameters(parameters);
        return engine;
    }

    private static SSLContext newContext(TrustManager trust) throws GeneralSecurityException {
        SSLContext context = SSLContext.getInstance("TLSv1.3");
        context.init(null, new TrustManager[] {trust}, null);
        return context;
    }

    private static X509ExtendedTrustManager trustManager(Collection<? extends Certificate> anchors)
            throws GeneralSecurityException, IOException {
        KeyStore store = KeyStore.getInstance("PKCS12");
        store.load(null, null);
        for (Certificate anchor : anchors) {
            store.setCertificateEntry(Integer.toString(store.size()), anchor);
        }
        TrustManagerFactory factory = TrustManagerFactory.getInstance("PKIX");
        factory.init(store);
        return (X509ExtendedTrustManager) factory.getTrustManagers()[0];
    }

    /** Finds the trust anchor in the server's chain, and leaves the verification to the JDK. */
    private static final class PinnedTrust extends X509ExtendedTrustManager {
        private final byte[] fingerprint;

        PinnedTrust(byte[] fingerprint) {
            this.fingerprint = fingerprint;
        }

        @Override
        public void checkServerTrusted(X509Certificate[] chain, String type, SSLEngine engine)
                throws CertificateException {
            try {
                for (int i = 1; i < chain.length; i++) {
                    byte[] hash = MessageDigest.getInstance("SHA-256").digest(chain[i].getPublicKey().getEncoded());
                    if (MessageDigest.isEqual(hash, fingerprint)) {
                        trustManager(List.of(chain[i])).checkServerTrusted(chain, type, engine);
                        return;
                    }
                }
            } catch (GeneralSecurityException | IOException e) {
                throw new CertificateException(e.getMessage(), e);
            }
            throw new CertificateException("the server's certificate authority does not match the login's fingerprint");
        }

        @Override
        public void checkServerTrusted(X509Certificate[] chain, String type, Socket socket)
                throws CertificateException {
            throw wrongUse();
        }

        @Override
        public void checkServerTrusted(X509Certificate[] chain, String type) throws CertificateException {
            throw wrongUse();
        }

        @Override
        public void checkClientTrusted(X509Certificate[] chain, String type, SSLEngine engine)
                throws CertificateException {
            throw wrongUse();
        }

        @Override
        public void checkClientTrusted(X509Certificate[] chain, String type, Socket socket)
                throws CertificateException {
            throw wrongUse();
        }

        @Override
        public void checkClientTrusted(X509Certificate[] chain, String type) throws CertificateException {
            throw wrongUse();
        }

        @Override
        public X509Certificate[] getAcceptedIssuers() {
            return new X509Certificate[0];
        }

        private static CertificateException wrongUse() {
            return new CertificateException("a fingerprint verifies only the server of an SSLEngine");
        }
    }
}
