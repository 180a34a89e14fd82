package annulus.internal;

import annulus.RefusedException;
import annulus.Status;

/** A command of the admin protocol. It is never resent after an unknown outcome (rule 26). */
public final class AdminCall extends Call<String> {
    private static final int NAME_SIZE_MAX = 64;

    private final byte[] command;
    private final byte[] arguments;

    public AdminCall(byte[] command, byte[] arguments, long timeout) {
        super(Wire.ADMIN, null, timeout, Loop.time() + timeout);
        this.command = command;
        this.arguments = arguments;
    }

    /** All commands prefer the same node, so that each sees the effect of the last. */
    @Override
    protected long token(long hashSeed) {
        return 0;
    }

    @Override
    protected byte[] encode(Hello server) {
        if (command.length > NAME_SIZE_MAX || 2L + command.length + arguments.length > server.messageSizeMax) {
            throw new RefusedException(Status.TOO_BIG, "a command is limited to " + server.messageSizeMax
                    + " bytes, and its name to " + NAME_SIZE_MAX);
        }
        return Wire.buffer(2 + command.length + arguments.length).putShort((short) command.length).put(command)
                .put(arguments).array();
    }

    @Override
    protected Object decode(int status, Reader reply) {
        return reply.text(reply.remaining());
    }

    @Override
    protected String toResult(Object answer) {
        return (String) answer;
    }
}
