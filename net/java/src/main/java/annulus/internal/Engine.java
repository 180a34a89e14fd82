package annulus.internal;

import annulus.AnnulusException;
import annulus.MayBeAppliedException;
import annulus.NotStartedException;
import annulus.Status;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.function.Supplier;

/**
 * The parts of one client. Any thread may call the public methods.
 *
 * <p>A client has a second engine for its locks, so that their requests never wait behind other calls (rule 57). The
 * two share the loop, the namespaces and the counters, but neither connections nor budgets. The second engine opens no
 * connection before its first call.
 */
public final class Engine {
    private static final long SUSPENSION_CHECK_INTERVAL = 50 * Loop.MS;

    public final LockRegistry locks;
    public final BootClock clock;

    /** The engine of the application's calls. It and {@link #lockEngine} can be this one. */
    final Engine main;
    final Loop loop;
    final Reports reports;
    final Catalog catalog;
    final IdempotencyKeys idempotencyKeys;
    final CompletableFuture<Void> connected = new CompletableFuture<>();
    final Topology topology;
    final Hedges hedges;
    final TimestampBounds bounds;
    final Dispatcher dispatcher;
    final Retries retries;
    final Router router;
    final Refresher refresher;
    final Cluster cluster;
    Login login;
    /** Whether any connection has negotiated the feature. Only the field of {@link #main} counts. */
    volatile boolean isCoordinationOffered;

    private final Engine lockEngine;
    /** The connections that may have something to send. */
    private final List<Connection> dirty = new ArrayList<>();
    private boolean isActive;
    private long suspension;
    private long suspensionCheckAt;
    private volatile Login latestLogin;
    private volatile boolean isClosed;

    public Engine(Login login, String dataCentre) {
        this(login, dataCentre, null);
    }

    private Engine(Login login, String dataCentre, Engine parent) {
        boolean isMain = parent == null;
        main = isMain ? this : parent;
        loop = isMain ? new Loop() : parent.loop;
        reports = isMain ? new Reports(loop.threads) : parent.reports;
        catalog = isMain ? new Catalog() : parent.catalog;
        idempotencyKeys = isMain ? new IdempotencyKeys() : parent.idempotencyKeys;
        locks = isMain ? new LockRegistry(this) : parent.locks;
        clock = isMain ? new BootClock() : parent.clock;
        this.login = login;
        latestLogin = login;
        isActive = isMain;
        topology = new Topology(dataCentre);
        hedges = new Hedges(this);
        bounds = new TimestampBounds(this);
        dispatcher = new Dispatcher(this);
        retries = new Retries(this);
        router = new Router(this);
        refresher = new Refresher(this);
        cluster = new Cluster(this);
        lockEngine = isMain ? new Engine(login, dataCentre, this) : this;
    }

    /** Returns the engine for the requests of locks. Its alarms complete early after a suspension of the host. */
    public Engine lockEngine() {
        return lockEngine;
    }

    /** Returns whether a node has offered COORDINATION. Some connections may still lack the feature. */
    public boolean offersCoordination() {
        return main.isCoordinationOffered;
    }

    /** Estimates the servers' clock, in microseconds since the protocol's epoch. */
    public long serverTimeUs() {
        return idempotencyKeys.wallUs(Loop.time());
    }

    /** Must precede {@link #connect}. */
    public void repeatWrites(boolean isEnabled) {
        bounds.repeatsWrites = isEnabled;
    }

    /** Must precede {@link #connect}. */
    public void growCallbackThreads(boolean isEnabled) {
        loop.callbacks.allowGrowth(isEnabled);
    }

    /** Waits until a node has answered. After an error, the engine is closed. */
    public void connect(long timeout) {
        loop.submit(() -> loop.schedule(loop.now + timeout, () -> {
            Failure failure = cluster.connectFailure;
            connected.completeExceptionally(failure != null ? failure.toException() : new NotStartedException(
                    Status.NONE, "cannot connect to " + login.addresses + " within " + timeout / Loop.MS + " ms"));
        }));
        loop.start(this::poll, this::onStop);
        try {
            await(() -> connected, false);
        } catch (AnnulusException e) {
            close();
            throw e;
        }
    }

    public <T> CompletableFuture<T> submit(Call<T> call) {
        call.engine = this;
        if (this == main) {
            loop.submit(call);
        } else {
            loop.submitUrgent(call);
        }
        return call.future;
    }

    /** Runs a task as a callback, or with null as one of the application. A closed client runs it on this thread. */
    public void execute(Scope scope, Runnable task) {
        loop.submitUrgent(new Loop.Task() {
            @Override
            public void start() {
                loop.callbacks.add(task, scope);
            }

            @Override
            public void abort() {
                task.run();
            }
        });
    }

    public Reports reports() {
        return reports;
    }

    /** The seed never changes once the client has connected. */
    public long hashSeed() {
        return topology.hashSeed;
    }

    /** Starts calls together, so that those for one connection share a BATCH request. */
    public void submitBatch(List<? extends Call<?>> calls) {
        Retries.Batch batch = new Retries.Batch();
        for (Call<?> call : calls) {
            call.engine = this;
            call.batch = batch;
            batch.hasWrites |= call.isWrite();
            batch.size += call.size();
        }
        loop.submit(new Loop.Task() {
            @Override
            public void start() {
                calls.forEach(Call::start);
            }

            @Override
            public void abort() {
                calls.forEach(Call::abort);
            }
        });
    }

    public CompletableFuture<Catalog.Entry> namespace(String name, long timeout) {
        return submit(new Lookup(this, name, timeout));
    }

    /** Replaces the login once a node has accepted it. */
    public void rotate(String text, long timeout) {
        Login next = latestLogin.rotate(text);
        new LoginTrial(this, next).run(timeout);
        synchronized (this) {
            latestLogin = next;
            loop.submit(() -> {
                login = next;
                lockEngine.login = next;
                active().forEach(engine -> engine.cluster.retireAll());
            });
        }
    }

    /** Starts a call and waits for it. An interrupt cancels the call, and stays set. */
    public <T> T await(Supplier<CompletableFuture<T>> start, boolean isWrite) {
        beforeBlocking();
        return Scope.blocking(() -> resultOf(start.get(), isWrite));
    }

    public static <T> T resultOf(CompletableFuture<T> future, boolean isWrite) {
        try {
            return future.get();
        } catch (InterruptedException e) {
            throw interrupted(future, isWrite);
        } catch (ExecutionException e) {
            if (e.getCause() instanceof AnnulusException error) {
                // The loop's stack would not show where the application made the call.
                error.fillInStackTrace();
            }
            if (e.getCause() instanceof Error error) {
                throw error;
            }
            throw e.getCause() instanceof RuntimeException error ? error : new IllegalStateException(e.getCause());
        }
    }

    /** Prepares the calling thread, which may be in a callback, to wait for a call. */
    public void beforeBlocking() {
        if (Thread.currentThread().isInterrupted()) {
            throw new NotStartedException(Status.NONE, "the thread is interrupted");
        }
        loop.beforeBlocking();
    }

    /** Cancels a call whose thread was interrupted, and returns its error. */
    public static AnnulusException interrupted(CompletableFuture<?> future, boolean isWrite) {
        future.cancel(false);
        Thread.currentThread().interrupt();
        return isWrite ? new MayBeAppliedException(Status.NONE, "the write may have been applied: interrupted")
                : new NotStartedException(Status.NONE, "the thread is interrupted");
    }

    public boolean isClosed() {
        return main.isClosed;
    }

    public void close() {
        loop.stop();
    }

    /** Called before each call starts. */
    void activate() {
        if (!isActive) {
            isActive = true;
            topology.copy(main.topology);
            hedges.isOffered = main.hedges.isOffered;
            hedges.delays.copyFirstDelay(main.hedges.delays);
            cluster.opener = main.cluster.opener;
        }
    }

    /** Returns the client's engines that may have connections. */
    List<Engine> active() {
        return main.lockEngine.isActive ? List.of(main, main.lockEngine) : List.of(main);
    }

    void markDirty(Connection connection) {
        if (!connection.isDirty) {
            connection.isDirty = true;
            dirty.add(connection);
        }
    }

    long poll() {
        if (!lockEngine.isActive) {
            return pollOwn();
        }
        lockEngine.checkSuspension();
        return Math.min(lockEngine.pollOwn(), pollOwn());
    }

    /** An alarm counts no suspension, so it would be late. While one runs, the cluster's ticks wake the loop. */
    private void checkSuspension() {
        if (loop.now >= suspensionCheckAt && !dispatcher.isIdle()) {
            suspensionCheckAt = loop.now + SUSPENSION_CHECK_INTERVAL;
            long earlier = suspension;
            suspension = clock.suspension();
            if (suspension != earlier) {
                dispatcher.ringAlarms();
            }
        }
    }

    private long pollOwn() {
        dispatcher.sweep();
        cluster.maintain();
        hedges.runTimers();
        for (int i = 0; i < dirty.size(); i++) {
            dirty.get(i).flush();
        }
        dirty.clear();
        return Math.min(hedges.timers.nextAt(), Math.min(dispatcher.nextSweepAt, cluster.nextTickAt()));
    }

    private void onStop() {
        isClosed = true;
        Failure reason = Failure.local("the client is closed");
        connected.completeExceptionally(reason.toException());
        for (Engine engine : active()) {
            engine.dispatcher.failAll(reason.message());
            List.copyOf(engine.cluster.connections).forEach(connection -> connection.close(reason));
        }
        reports.setGauges(List.of());
    }
}
