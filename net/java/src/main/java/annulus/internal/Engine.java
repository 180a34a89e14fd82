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

/** The parts of one client. Any thread may call the public methods. */
public final class Engine {
    final Loop loop = new Loop();
    final Reports reports = new Reports(loop.threads);
    final Catalog catalog = new Catalog();
    final IdempotencyKeys idempotencyKeys = new IdempotencyKeys();
    final CompletableFuture<Void> connected = new CompletableFuture<>();
    final Topology topology;
    final Hedges hedges = new Hedges(this);
    final TimestampBounds bounds = new TimestampBounds(this);
    final Dispatcher dispatcher;
    final Retries retries;
    final Router router;
    final Refresher refresher;
    final Cluster cluster;
    Login login;

    /** The connections that may have something to send. */
    private final List<Connection> dirty = new ArrayList<>();
    private volatile Login latestLogin;
    private volatile boolean isClosed;

    public Engine(Login login, String dataCentre) {
        this.login = login;
        latestLogin = login;
        topology = new Topology(dataCentre);
        dispatcher = new Dispatcher(this);
        retries = new Retries(this);
        router = new Router(this);
        refresher = new Refresher(this);
        cluster = new Cluster(this);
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
        loop.submit(call);
        return call.future;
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
                cluster.retireAll();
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
        return isClosed;
    }

    public void close() {
        loop.stop();
    }

    void markDirty(Connection connection) {
        if (!connection.isDirty) {
            connection.isDirty = true;
            dirty.add(connection);
        }
    }

    long poll() {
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
        dispatcher.failAll(reason.message());
        List.copyOf(cluster.connections).forEach(connection -> connection.close(reason));
        reports.setGauges(List.of(), List.of());
    }
}
