package annulus;

import annulus.internal.AdminCall;
import annulus.internal.CaFile;
import annulus.internal.Catalog;
import annulus.internal.Engine;
import annulus.internal.Login;
import annulus.internal.Loop;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;
import javax.net.ssl.SSLContext;

/**
 * The connections to one cluster. A client is thread-safe: create one per process, and share it.
 *
 * <pre>{@code
 * try (Client client = Client.connect("db1,db2,db3")) {
 *     Namespace users = client.namespace("users");
 *     users.put(Key.of("user:1"), bytes);
 * }
 * }</pre>
 */
public final class Client implements AutoCloseable {
    private final Engine engine;
    private final long timeout;
    private final long updateTimeout;
    private final long connectTimeout;

    private Client(Builder builder) {
        timeout = builder.timeout;
        updateTimeout = builder.updateTimeout;
        connectTimeout = builder.connectTimeout;
        engine = new Engine(Login.parse(builder.target, builder.sslContext), builder.dataCentre);
        engine.repeatWrites(builder.repeatsWrites);
        engine.growCallbackThreads(builder.growsCallbackThreads);
        engine.connect(connectTimeout);
    }

    /** Connects with the default settings. {@link #builder} describes the argument. */
    public static Client connect(String target) {
        return builder(target).connect();
    }

    /**
     * Begins to configure a client.
     *
     * @param target comma-separated addresses such as {@code db1,db2:7301}, or a login that begins with
     *     {@code annulus://}
     */
    public static Builder builder(String target) {
        return new Builder(Objects.requireNonNull(target, "target"));
    }

    /**
     * Returns the handle of a namespace. This asks a node, so keep the handle.
     *
     * @throws RefusedException if the namespace does not exist, or the user has no permission on it
     */
    public Namespace namespace(String name) {
        Objects.requireNonNull(name, "name");
        return handle(name, engine.await(() -> engine.namespace(name, timeout), false));
    }

    /** Starts {@link #namespace}. */
    public CompletableFuture<Namespace> namespaceAsync(String name) {
        Objects.requireNonNull(name, "name");
        return engine.namespace(name, timeout).thenApply(entry -> handle(name, entry));
    }

    /** Calls {@link #admin(String, String, Duration)} with the client's timeout. */
    public String admin(String command, String arguments) {
        return admin(command, arguments, Duration.ofNanos(timeout));
    }

    /** Runs a command of the admin protocol, such as {@code ns.list}. The arguments and the result are JSON. */
    public String admin(String command, String arguments, Duration time) {
        return engine.await(() -> adminAsync(command, arguments, time), true);
    }

    /** Starts {@link #admin(String, String, Duration)}. */
    public CompletableFuture<String> adminAsync(String command, String arguments, Duration time) {
        return engine.submit(new AdminCall(Checks.utf8(command, "command"), Checks.utf8(arguments, "arguments"),
                Checks.timeout(time)));
    }

    /** Returns the present values of the client's counters. */
    public ClientMetrics metrics() {
        return new ClientMetrics(engine.reports().read());
    }

    /**
     * Uses a new login, such as one with a rotated secret, for all later calls. Running calls and handles continue.
     * This method blocks until a node has accepted the login. If it throws, the old login stays in use.
     *
     * @throws IllegalArgumentException if the text is not a login
     * @throws RefusedException if the nodes still reject the login after 1 s
     * @throws NotStartedException if no node responds within the connect timeout; call this method again later
     */
    public void login(String login) {
        Objects.requireNonNull(login, "login");
        engine.rotate(login, connectTimeout);
    }

    /**
     * Closes all connections and ends the client's threads. Running calls fail: a write that was sent with
     * {@link MayBeAppliedException}, and every other call, also a later one, with {@link NotStartedException}. Unless
     * it is called from a callback, this method waits up to 5 s for running callbacks to return.
     *
     * <p>Before that, it reports the client's locks as lost, and then tries to release them for up to one timeout.
     */
    @Override
    public void close() {
        engine.locks.close(timeout);
        engine.close();
    }

    private Namespace handle(String name, Catalog.Entry entry) {
        return new Namespace(engine, name, entry, timeout, updateTimeout, Level.DEFAULT, Level.DEFAULT);
    }

    /** The settings of a client. */
    public static final class Builder {
        private final String target;
        private long timeout = Loop.SECOND;
        private long updateTimeout = 10 * Loop.SECOND;
        private long connectTimeout = 5 * Loop.SECOND;
        private String dataCentre;
        private boolean repeatsWrites;
        private boolean growsCallbackThreads = true;
        private Supplier<SSLContext> sslContext;

        private Builder(String target) {
            this.target = target;
        }

        /** Sets the timeout of each call, including its retries. The default is 1 s. */
        public Builder timeout(Duration time) {
            timeout = Checks.timeout(time);
            return this;
        }

        /** Sets how long {@link Namespace#update} retries conflicts. The default is 10 s. */
        public Builder updateTimeout(Duration time) {
            updateTimeout = Checks.timeout(time);
            return this;
        }

        /** Sets how long {@link #connect} and {@link Client#login} try to reach a node. The default is 5 s. */
        public Builder connectTimeout(Duration time) {
            connectTimeout = Checks.timeout(time);
            return this;
        }

        /** Sets the data centre in which requests stay. The default is that of the first node that responds. */
        public Builder dataCentre(String name) {
            dataCentre = Objects.requireNonNull(name, "name");
            return this;
        }

        /**
         * Lets the client resend an unconditional {@code lww} put or delete if a node is slow or fails. The write can
         * then take effect more than once during its call, around another client's write. The default is false.
         */
        public Builder repeatWrites(boolean isEnabled) {
            repeatsWrites = isEnabled;
            return this;
        }

        /**
         * Lets more than 128 callbacks run at once while none of them returns. Without this, the number of threads has
         * a fixed limit, and callbacks that wait for each other can deadlock. The default is true.
         */
        public Builder growCallbackThreads(boolean isEnabled) {
            growsCallbackThreads = isEnabled;
            return this;
        }

        /**
         * Uses TLS, and trusts the certificate authorities in a PEM file instead of a login's fingerprint. The client
         * reads the file again for each new connection, and keeps the last usable content.
         *
         * @throws IllegalArgumentException if the file cannot be read or contains no certificate
         */
        public Builder tlsCa(Path file) {
            Objects.requireNonNull(file, "file");
            sslContext = new CaFile(file);
            return this;
        }

        /** Uses TLS 1.3 with the trust and the client certificate of a context, and verifies host names. */
        public Builder sslContext(SSLContext context) {
            Objects.requireNonNull(context, "context");
            sslContext = () -> context;
            return this;
        }

        /**
         * Returns the client once a node has responded.
         *
         * @throws IllegalArgumentException if the addresses or the login are malformed
         * @throws RefusedException if the nodes refuse the login or cannot be verified, or none is in the data centre
         * @throws NotStartedException if no node responds in time
         */
        public Client connect() {
            return new Client(this);
        }
    }
}
