package annulus.internal;

import static annulus.internal.Loop.MS;

import annulus.Status;
import java.util.ArrayList;
import java.util.concurrent.ThreadLocalRandom;

/** Decides after each attempt whether its call ends or is sent again (rules 24 to 32, and 37 to 40). */
final class Retries {
    /** The budget counts tenths of a retry. */
    private static final int RETRY_COST = 10;
    private static final int BUDGET_MAX = 10 * RETRY_COST;
    private static final int NAMESPACE_RETRIES_MAX = 3;
    /**
     * A failover fails all writes that waited for it at once, and again on a node that learns of it later. The budget
     * cannot pay for such a burst, so a call gets a few free retries after a slow attempt. Their number is limited,
     * because an overloaded cluster also fails slowly.
     */
    private static final int FREE_RETRIES_MAX = 2;
    private static final long SLOW_ATTEMPT_MIN = 100 * MS;

    private final Engine engine;
    private final Loop loop;
    private final Dispatcher dispatcher;
    private int budget = BUDGET_MAX;

    /** What the entries of a batch share, so that they pay once per round and are resent together. */
    static final class Batch {
        private final double jitter = ThreadLocalRandom.current().nextDouble();
        private int roundsPaid;
        private boolean hasProgressed;
    }

    Retries(Engine engine) {
        this.engine = engine;
        loop = engine.loop;
        dispatcher = engine.dispatcher;
    }

    void onReply(Connection connection, Request request, Object[] outcomes) {
        boolean isAnswered = false;
        for (Object outcome : outcomes) {
            isAnswered |= !(outcome instanceof Failure);
        }
        if (isAnswered && request.opcode != Wire.HELLO) {
            budget = Math.min(BUDGET_MAX, budget + 1);
        }
        Batch batch = request.calls.get(0).batch;
        if (isAnswered && batch != null) {
            batch.hasProgressed = true;
        }
        for (int i = 0; i < outcomes.length; i++) {
            Call<?> call = request.calls.get(i);
            if (call.request == request) {
                endAttempt(call);
                if (outcomes[i] instanceof Failure failure) {
                    onFailure(call, connection, failure, request.opcode == Wire.BATCH);
                } else {
                    onAnswer(call, connection.node, outcomes[i]);
                }
            }
        }
    }

    void onLost(Connection connection, Request request, Failure failure) {
        for (Call<?> call : request.calls) {
            if (call.request == request) {
                endAttempt(call);
                onFailure(call, connection, failure, false);
            }
        }
    }

    /** Moves repeatable calls to another node. The other calls keep waiting for their replies. */
    void onNodeDown(Connection connection, Request request) {
        for (Call<?> call : request.calls) {
            if (call.request == request && call.isRepeatable() && (isFirstFailover(call) || pay(call))) {
                endAttempt(call);
                call.mayBeApplied = call.isWrite();
                call.failure = Failure.local("no reply from " + connection.address);
                call.retries++;
                markTried(call, connection.node);
                call.beforeRetry(Status.NONE);
                dispatcher.route(call);
            }
        }
    }

    private void endAttempt(Call<?> call) {
        call.hasSlowAttempt |= loop.now - call.request.sentAt >= SLOW_ATTEMPT_MIN;
        call.request = null;
    }

    private void onAnswer(Call<?> call, Node node, Object answer) {
        if (call.unavailableNode != null && call.unavailableNode != node) {
            avoid(call.unavailableNode);
        }
        if (answer instanceof Call.Conflict conflict) {
            onConflict(call, node, conflict);
            return;
        }
        if (call instanceof Lookup lookup) {
            engine.cluster.adopt((Hello) answer);
            if (lookup.name != null && engine.catalog.find(lookup.name) == null) {
                call.failure = new Failure(Status.NO_NAMESPACE.code(), 0, 0,
                        "namespace `" + lookup.name + "` does not exist, or the user has no permission on it");
                markTried(call, node);
                retryNamespace(call);
                return;
            }
        }
        dispatcher.succeed(call, answer);
    }

    private void onConflict(Call<?> call, Node node, Call.Conflict conflict) {
        if (conflict.isLagging() && call.hasLocalCondition()) {
            avoid(node);
            markTried(call, node);
            if (call.laggingNodes++ < 2 && engine.router.hasUntriedNode(call) && slack(call) > 0 && pay(call)) {
                dispatcher.route(call);
                return;
            }
        }
        // A version never returns, so an earlier attempt with this condition can no longer be applied.
        call.mayBeApplied &= call.condition() != Call.Condition.IF_VERSION;
        dispatcher.fail(call, conflict.error());
    }

    private void onFailure(Call<?> call, Connection connection, Failure failure, boolean isBatchEntry) {
        call.failure = failure;
        Node node = connection.node;
        Status status = failure.status();
        if (failure.isRefusal()) {
            onRefusal(call, connection, isBatchEntry);
            return;
        }
        if (failure.isOutcomeUnknown()) {
            call.mayBeApplied = call.isWrite();
            if (!call.isRepeatable()) {
                dispatcher.fail(call);
                return;
            }
        } else if (status == Status.EXPIRED && failure.detail() == 1 && call.clockResends++ < 2) {
            call.preferred = connection;
            dispatcher.route(call);
            return;
        } else if (status == Status.CLOCK_SKEW) {
            avoid(node);
        } else if (status == Status.UNAVAILABLE) {
            call.unavailableNode = node;
        }
        if (status != Status.RATE_LIMITED && !(status == Status.BUSY && call.hasLocalCondition())) {
            markTried(call, node);
        }
        retry(call, status == Status.RATE_LIMITED || node.isDown() && isFirstFailover(call));
    }

    private void onRefusal(Call<?> call, Connection connection, boolean isBatchEntry) {
        Status status = call.failure.status();
        if (status == Status.OLD_ID && call.idempotencyKey != null && !call.mayBeApplied) {
            call.omitsIdempotencyKey = true;
            resend(call);
        } else if (status == Status.TOO_BIG && isBatchEntry && !call.isWrite()) {
            call.batch = null;
            resend(call);
        } else if ((status == Status.NO_NAMESPACE || status == Status.DENIED) && call.namespace != null) {
            markTried(call, connection.node);
            engine.refresher.afterLookup(connection, () -> afterLookup(call, status));
        } else {
            // An answer that this driver does not know leaves open whether the write took effect.
            call.mayBeApplied |= call.isWrite() && call.failure.code() < 64;
            dispatcher.fail(call);
        }
    }

    private void afterLookup(Call<?> call, Status status) {
        boolean isCreatedAgain = call.namespace.binding.id() != call.binding.id();
        if (call.namespace.changeOfKind != null) {
            call.failure = call.namespace.changeOfKind;
            dispatcher.fail(call);
        } else if (isCreatedAgain && !call.isPinned) {
            call.isBound = false;
            call.tried = null;
            resend(call);
        } else if (!isCreatedAgain && status == Status.NO_NAMESPACE && !call.hasEnded) {
            retryNamespace(call);
        } else {
            dispatcher.fail(call);
        }
    }

    /** Sends a refused request in a new form, to which the refusal does not apply. */
    private void resend(Call<?> call) {
        call.failure = null;
        dispatcher.route(call);
    }

    private void retryNamespace(Call<?> call) {
        if (call.namespaceRetries++ < NAMESPACE_RETRIES_MAX) {
            retry(call, false);
        } else {
            dispatcher.fail(call);
        }
    }

    private void retry(Call<?> call, boolean isFree) {
        long required = call.failure.retryAfterMs() * MS;
        if (required > slack(call)) {
            dispatcher.fail(call);
            return;
        }
        if (!isFree && !pay(call)) {
            call.failure = call.failure.suffixed("the client's retry budget is empty");
            dispatcher.fail(call);
            return;
        }
        double jitter = call.batch == null ? ThreadLocalRandom.current().nextDouble() : call.batch.jitter;
        long pause = required + (long) (jitter * Math.min(500 * MS, 5 * MS << Math.min(call.retries, 7)));
        if (call.opcode == Wire.CHANGES) {
            // A feed repeats its request for a long time, and should keep visiting all nodes (rule 43).
            pause = Math.max(required, 100 * MS);
            call.tried = engine.router.hasUntriedNode(call) ? call.tried : null;
        }
        call.retries++;
        call.beforeRetry(call.failure.status());
        loop.schedule(loop.now + Math.min(pause, slack(call)), () -> dispatcher.route(call));
    }

    /** Returns how long a retry can wait and still have a tenth of the timeout. */
    private long slack(Call<?> call) {
        return call.deadline - call.timeout / 10 - loop.now;
    }

    /** Takes a retry from the budget if the call must pay for it. Returns false if the budget is empty. */
    private boolean pay(Call<?> call) {
        if (call.hasSlowAttempt && call.freeRetries < FREE_RETRIES_MAX) {
            call.freeRetries++;
            return true;
        }
        Batch batch = call.batch;
        if (call.opcode == Wire.CHANGES || call.opcode == Wire.HELLO
                || batch != null && call.retries < batch.roundsPaid) {
            return true;
        }
        if (batch == null || !batch.hasProgressed) {
            if (budget < RETRY_COST) {
                return false;
            }
            budget -= RETRY_COST;
        }
        if (batch != null) {
            batch.roundsPaid = call.retries + 1;
            batch.hasProgressed = false;
        }
        return true;
    }

    private void avoid(Node node) {
        node.avoidedUntil = loop.now + Loop.SECOND;
    }

    private static boolean isFirstFailover(Call<?> call) {
        boolean isFirst = !call.hasFailedOver;
        call.hasFailedOver = true;
        return isFirst;
    }

    private static void markTried(Call<?> call, Node node) {
        if (call.tried == null) {
            call.tried = new ArrayList<>();
        }
        if (!call.tried.contains(node)) {
            call.tried.add(node);
        }
    }
}
