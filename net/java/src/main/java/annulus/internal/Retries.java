package annulus.internal;

import static annulus.internal.Loop.MS;

import annulus.Status;
import annulus.WriteResult;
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
        boolean hasWrites;
        /** The sum of {@link Call#size}. */
        long size;

        private final double jitter = ThreadLocalRandom.current().nextDouble();
        private int roundsPaid;
        private boolean hasProgressed;
    }

    Retries(Engine engine) {
        this.engine = engine;
        loop = engine.loop;
        dispatcher = engine.dispatcher;
    }

    void onReply(Request request, Object[] outcomes) {
        engine.hedges.onRequestEnd(request);
        boolean isAnswered = false;
        for (Object outcome : outcomes) {
            isAnswered |= !(outcome instanceof Failure);
        }
        if (isAnswered && request.opcode != Wire.HELLO) {
            budget = Math.min(BUDGET_MAX, budget + 1);
        }
        Batch batch = request.first.call.batch;
        if (isAnswered && batch != null) {
            batch.hasProgressed = true;
        }
        Attempt attempt = request.first;
        for (Object outcome : outcomes) {
            if (outcome instanceof WriteResult written && attempt.call.binding.isLww()) {
                engine.bounds.onReported(attempt, written.version().timestamp());
                engine.bounds.raiseFloor(written.version().timestamp());
            } else if (outcome instanceof Failure failure && isPastCap(attempt, failure)) {
                engine.bounds.onReported(attempt, failure.detail());
            }
            if (attempt.isUnanswered) {
                endAttempt(attempt);
                if (outcome instanceof Failure failure) {
                    onFailure(attempt, failure);
                } else {
                    onAnswer(attempt, outcome);
                }
            }
            attempt = attempt.nextInRequest;
        }
    }

    void onLost(Request request, Failure failure) {
        engine.hedges.onRequestEnd(request);
        for (Attempt attempt = request.first; attempt != null; attempt = attempt.nextInRequest) {
            if (attempt.isUnanswered) {
                endAttempt(attempt);
                onFailure(attempt, failure);
            }
        }
    }

    /** Moves the repeatable calls that await no working node. The other calls keep waiting for their replies. */
    void onNodeDown(Request request) {
        for (Attempt attempt = request.first; attempt != null; attempt = attempt.nextInRequest) {
            Call<?> call = attempt.call;
            if (attempt.isUnanswered && call.isRepeatable() && loop.now >= call.retryAt && !awaitsWorkingNode(call)
                    && (isFirstFailover(call) || pay(call))) {
                endAttempt(attempt);
                call.stopWaiting();
                call.failure = Failure.local("no reply from " + attempt.connection.address);
                call.retries++;
                markTried(call, attempt.connection.node);
                call.beforeRetry(Status.NONE);
                dispatcher.route(call);
            }
        }
    }

    private boolean awaitsWorkingNode(Call<?> call) {
        return engine.topology.nodes.stream().anyMatch(node -> !node.isDown() && call.awaits(node));
    }

    private void endAttempt(Attempt attempt) {
        Call<?> call = attempt.call;
        call.hasSlowAttempt |= loop.now - attempt.request.sentAt >= SLOW_ATTEMPT_MIN;
        attempt.isUnanswered = false;
        if (call.lastUnanswered() == null) {
            call.stopWaiting();
        }
    }

    private void onAnswer(Attempt attempt, Object answer) {
        Call<?> call = attempt.call;
        Node node = attempt.connection.node;
        if (call.unavailableNode != null && call.unavailableNode != node) {
            avoid(call.unavailableNode);
        }
        if (answer instanceof Call.Conflict conflict) {
            onConflict(attempt, conflict);
            return;
        }
        if (attempt.cap != 0 && attempt != call.latest) {
            // A later attempt could still receive a higher timestamp, and replace a write that follows this call.
            attempt.acknowledgement = answer;
            routeUnlessWaiting(call);
            return;
        }
        engine.hedges.onAnswered(attempt);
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

    private void onConflict(Attempt attempt, Call.Conflict conflict) {
        Call<?> call = attempt.call;
        Node node = attempt.connection.node;
        call.forget(attempt);
        if (conflict.isLagging() && call.hasLocalCondition()) {
            avoid(node);
            markTried(call, node);
            if (call.laggingNodes++ < 2 && engine.router.hasUntriedNode(call) && slack(call) > 0 && pay(call)) {
                dispatcher.route(call);
                return;
            }
        }
        // No other attempt can be applied after a stored refusal, or once its version is gone.
        if (call.latest == null || attempt.isRepeated || call.condition() == Call.Condition.IF_VERSION) {
            engine.hedges.onAnswered(attempt);
            call.forgetAll();
        } else if (attempt.connection.hasHedging) {
            routeUnlessWaiting(call);
            return;
        }
        dispatcher.fail(call, conflict.error());
    }

    private void routeUnlessWaiting(Call<?> call) {
        if (call.lastUnanswered() == null) {
            dispatcher.route(call);
        }
    }

    private void onFailure(Attempt attempt, Failure failure) {
        Call<?> call = attempt.call;
        call.failure = failure;
        call.isHedgeRefused |= attempt.isHedge && failure.status() == Status.BUSY;
        boolean awaitsLaterAttempt = call.latest != attempt && call.latest.isUnanswered;
        // An answer that this driver does not know also leaves open whether the write took effect.
        if (!failure.isOutcomeUnknown() && failure.code() >= 64) {
            call.forget(attempt);
        }
        if (call.latest != null && call.latest.acknowledgement != null) {
            onAnswer(call.latest, call.latest.acknowledgement);
        } else if (failure.isRefusal()) {
            onRefusal(attempt, failure);
        } else if (failure.isOutcomeUnknown() && !call.isRepeatable()
                || call.isWatch() && failure.status() == Status.BUSY) {
            // A shard without room for a WATCH can still serve the GET with which the caller continues (rule 54).
            dispatcher.fail(call);
        } else if (isPastCap(attempt, failure) && call.pastCaps < Hedges.DOUBLINGS_MAX) {
            if (call.pastCaps++ > 0) {
                markTried(call, attempt.connection.node);
            }
            if (!awaitsLaterAttempt) {
                dispatcher.route(call);
            }
        } else if (failure.status() == Status.EXPIRED && failure.detail() == 1 && call.clockResends++ < 2) {
            call.preferred = call.lastUnanswered() == null ? attempt.connection : null;
            if (!awaitsLaterAttempt) {
                dispatcher.route(call);
            }
        } else {
            noteFailedNode(call, attempt.connection.node);
            if (!awaitsLaterAttempt && movesAtOnce(attempt, failure)) {
                call.hasMovedAtOnce = true;
                call.needsUntriedNode = true;
                call.retryAt = 0;
                dispatcher.route(call);
            } else if (call.lastUnanswered() != null) {
                call.retryAt = Math.max(call.retryAt, isNodeFault(failure) ? 0 : loop.now + failure.retryAfter());
            } else {
                retry(call, failure.status() == Status.RATE_LIMITED
                        || attempt.connection.node.isDown() && isFirstFailover(call));
            }
        }
    }

    private void noteFailedNode(Call<?> call, Node node) {
        Status status = call.failure.status();
        if (status == Status.RATE_LIMITED) {
            engine.reports.add(Reports.Counter.RATE_LIMITED, 1);
        } else if (status == Status.CLOCK_SKEW) {
            avoid(node);
        } else if (status == Status.UNAVAILABLE) {
            call.unavailableNode = node;
        }
        if (status != Status.RATE_LIMITED && !(status == Status.BUSY && call.hasLocalCondition())) {
            markTried(call, node);
        }
        call.triedRetryAt = Math.max(call.triedRetryAt, loop.now + call.failure.retryAfter());
    }

    private boolean movesAtOnce(Attempt attempt, Failure failure) {
        Call<?> call = attempt.call;
        return attempt.connection.hasHedging && call.hasPromptReply() && !call.hasMovedAtOnce && isNodeFault(failure)
                && engine.router.hasUntriedReplica(call);
    }

    /** Returns whether another replica can probably serve the request at once. */
    private static boolean isNodeFault(Failure failure) {
        Status status = failure.status();
        return failure.isOutcomeUnknown() || status == Status.UNAVAILABLE || status == Status.SHUTTING_DOWN
                || status == Status.CLOCK_SKEW;
    }

    private static boolean isPastCap(Attempt attempt, Failure failure) {
        return failure.code() == Wire.PAST_CAP && attempt.cap != 0;
    }

    private void onRefusal(Attempt attempt, Failure failure) {
        Call<?> call = attempt.call;
        Connection connection = attempt.connection;
        Status status = failure.status();
        boolean isOldId = status == Status.OLD_ID && call.idempotencyKey != null;
        if (isOldId && failure.detail() != 0 && connection.hasHedging) {
            // The key's fence excludes every attempt with this number.
            engine.hedges.onAnswered(attempt);
            call.forgetAll();
            call.attempts = 0;
            engine.idempotencyKeys.passFence(call, failure.detail(), loop.now);
            resend(call);
        } else if (isOldId && call.latest == null) {
            call.omitsIdempotencyKey = true;
            resend(call);
        } else if (status == Status.TOO_BIG && attempt.request.opcode == Wire.BATCH && !call.isWrite()) {
            call.batch = null;
            resend(call);
        } else if (call.lastUnanswered() != null) {
            // The other attempt decides. Only a new namespace is worth another hedge: this node may not know it yet.
            markTried(call, connection.node);
            call.isRefused |= status != Status.NO_NAMESPACE;
        } else if ((status == Status.NO_NAMESPACE || status == Status.DENIED) && call.namespace != null) {
            markTried(call, connection.node);
            engine.refresher.afterLookup(connection, () -> afterLookup(call, status));
        } else {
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
        long required = call.failure.retryAfter();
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
        if (call.opcode == Wire.CHANGES || call.isPartOfWatch) {
            // A feed or watch repeats its request for a long time, and should keep visiting all nodes (rule 43).
            pause = call.isPartOfWatch ? call.watchPause() : feedPause(call, required);
            call.tried = engine.router.hasUntriedNode(call) ? call.tried : null;
        }
        call.retries++;
        call.beforeRetry(call.failure.status());
        loop.schedule(loop.now + Math.min(pause, slack(call)), () -> dispatcher.route(call));
    }

    /** A lane whose node has gone moves at once. */
    private long feedPause(Call<?> call, long required) {
        boolean hasLostNode = call.failure.isOutcomeUnknown() || call.failure.status() == Status.SHUTTING_DOWN;
        return call.retries == 0 && hasLostNode && engine.router.hasUntriedNode(call) ? 0
                : Math.max(required, call.feedPause());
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
        if (call.opcode == Wire.CHANGES || call.opcode == Wire.HELLO || call.isPartOfWatch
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
