package annulus.internal;

import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;

/** A request that was sent and awaits its reply, even if its calls have ended (rule 8). */
final class Request {
    /** Above the largest partition map, and the largest reply to a batch. */
    private static final int REPLY_SIZE_MAX = 128 << 20;

    final int opcode;
    /** The only attempt, the first of a batch, or null for PING and the first HELLO. */
    final Attempt first;
    /** Includes the header. */
    final int size;
    final long sentAt;
    int id;
    Shares.Share share;
    /** The status in the first frame of the reply. */
    int status;
    /** Bytes of a sliced reply so far. */
    int received;
    int replySize;
    long endedAt;
    /** The shard that is slow until this request ends, or null. */
    ShardHealth strandedOn;
    /** Entries that are hedged at the same time pay once. */
    long hedgePaidAt = -1;
    boolean isSampled;

    private int total;
    private byte[] reply = Wire.EMPTY;

    Request(int opcode, Attempt first, int size, long sentAt) {
        this.opcode = opcode;
        this.first = first;
        this.size = size;
        this.sentAt = sentAt;
    }

    boolean isWatch() {
        return first != null && first.call.isWatch();
    }

    /** Adds a slice, and returns the reply if it is complete. Memory grows only as bytes arrive. */
    Reader addSlice(Reader slice) {
        int claimed = slice.u31();
        Reader.check(claimed <= REPLY_SIZE_MAX, "a reply is too large");
        Reader.check(slice.i32() == received && (received == 0 || claimed == total) && slice.remaining() > 0
                && slice.remaining() <= claimed - received, "a slice does not continue its message");
        total = claimed;
        int end = received + slice.remaining();
        if (end > reply.length) {
            reply = Arrays.copyOf(reply, Math.min(total, 2 * end));
        }
        slice.copyTo(reply, received);
        received = end;
        return received == total ? new Reader(reply) : null;
    }

    /** Returns for each call a {@link Failure} or what the call has decoded. */
    Object[] decode(Reader body) {
        replySize = body.remaining();
        if (opcode != Wire.BATCH) {
            return new Object[] {decode(first.call, status, body)};
        }
        List<Call<?>> calls = new ArrayList<>();
        for (Attempt attempt = first; attempt != null; attempt = attempt.nextInRequest) {
            calls.add(attempt.call);
        }
        Object[] outcomes = new Object[calls.size()];
        if (status >= 64) {
            Arrays.fill(outcomes, Failure.decode(status, body));
        } else {
            Reader.check(body.i32() == outcomes.length, "a batch has the wrong number of results");
            body.reserved(4);
            for (int i = 0; i < outcomes.length; i++) {
                int index = body.u31();
                int resultSize = body.u31();
                int resultStatus = body.u16();
                Reader.check(index < outcomes.length && outcomes[index] == null && body.u8() == calls.get(index).opcode,
                        "a result matches no entry of its batch");
                body.reserved(1);
                outcomes[index] = decode(calls.get(index), resultStatus, body.slice(resultSize));
            }
            body.finish();
        }
        return outcomes;
    }

    private static Object decode(Call<?> call, int status, Reader body) {
        if (status >= 64) {
            return Failure.decode(status, body);
        }
        boolean isKnown = status == Wire.OK || status == Wire.NOT_FOUND && (call.opcode == Wire.GET || call.isWatch())
                || status == Wire.CONDITION_FALSE && call.isWrite();
        return isKnown ? call.decode(status, body)
                : new Failure(status, 0, 0, "the request was executed, but this driver does not know the result");
    }
}
