package annulus.internal;

import java.util.Arrays;
import java.util.List;
import java.util.Objects;

/** The outstanding requests of a connection. The low bits of an ID are the request's index in the table. */
final class Outstanding {
    /** WATCH requests count only here, because they are outside the window. */
    int watchCount;
    int count;
    long bytes;
    /** The requests other than CHANGES, which a healthy server may hold, and since when there have been any. */
    int promptCount;
    long promptSince;

    private Request[] table = new Request[16];
    private int lastId;

    /** Assigns the request's ID. */
    void add(Request request) {
        if (2 * (count + watchCount) >= table.length) {
            List<Request> requests = toList();
            table = new Request[2 * table.length];
            requests.forEach(other -> table[other.id & table.length - 1] = other);
        }
        do {
            lastId++;
        } while (lastId == 0 || table[lastId & table.length - 1] != null);
        request.id = lastId;
        table[lastId & table.length - 1] = request;
        if (request.isWatch()) {
            watchCount++;
            return;
        }
        count++;
        bytes += request.size;
        if (request.opcode != Wire.CHANGES && promptCount++ == 0) {
            promptSince = request.sentAt;
        }
    }

    Request find(int id) {
        Request request = table[id & table.length - 1];
        return request != null && request.id == id ? request : null;
    }

    void remove(Request request) {
        table[request.id & table.length - 1] = null;
        if (request.isWatch()) {
            watchCount--;
            return;
        }
        count--;
        bytes -= request.size;
        promptCount -= request.opcode != Wire.CHANGES ? 1 : 0;
    }

    List<Request> toList() {
        return Arrays.stream(table).filter(Objects::nonNull).toList();
    }
}
