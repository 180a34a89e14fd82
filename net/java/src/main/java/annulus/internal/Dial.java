package annulus.internal;

import annulus.Status;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.StandardSocketOptions;
import java.nio.channels.ClosedChannelException;
import java.nio.channels.SocketChannel;
import javax.net.ssl.SSLException;

/** Opens one socket. Name resolution and the TLS handshake block, so they run outside the loop. */
final class Dial {
    /** The result of {@link #run}: either a transport or a failure. */
    Transport transport;
    Failure failure;
    SocketChannel channel;

    private boolean isClosed;

    /** Tries the host's IP addresses in turn. The {@code attempt} number selects the first. */
    void run(Address address, String ip, Login login, int attempt) {
        try {
            InetAddress[] hosts = InetAddress.getAllByName(ip != null ? ip : address.host());
            InetAddress peer = null;
            for (int i = 0; peer == null; i++) {
                InetAddress host = hosts[Math.floorMod(attempt + i, hosts.length)];
                if (login.wouldExposeSecret(host)) {
                    failure = refusal("a secret is sent only over TLS or to a loopback address; "
                            + "use a login with a fingerprint, or a CA file");
                    return;
                }
                try {
                    open().connect(new InetSocketAddress(host, address.port()));
                    peer = host;
                } catch (IOException e) {
                    if (i == hosts.length - 1) {
                        throw e;
                    }
                }
            }
            channel.setOption(StandardSocketOptions.TCP_NODELAY, true);
            channel.setOption(StandardSocketOptions.SO_KEEPALIVE, true);
            transport = login.tls == null ? new Transport(channel)
                    : new TlsTransport(channel, login.tls.newEngine(address));
            channel.configureBlocking(false);
        } catch (SSLException e) {
            failure = refusal("TLS failed: " + e.getMessage());
        } catch (IOException | RuntimeException e) {
            failure = Failure.local(e.toString());
        }
    }

    /** Closes the socket, which also ends a {@link #run} in progress. */
    synchronized void close() {
        isClosed = true;
        try {
            if (channel != null) {
                channel.close();
            }
        } catch (IOException ignored) {
            // The descriptor is released even if closing reports an error.
        }
    }

    private synchronized SocketChannel open() throws IOException {
        if (isClosed) {
            throw new ClosedChannelException();
        }
        if (channel != null) {
            channel.close();
        }
        channel = SocketChannel.open();
        return channel;
    }

    private static Failure refusal(String message) {
        return new Failure(Status.DENIED.code(), 0, 0, message);
    }
}
