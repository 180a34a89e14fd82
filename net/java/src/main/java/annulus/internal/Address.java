package annulus.internal;

import java.util.ArrayList;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** A host and a port (rule 1). */
record Address(String host, int port) {
    private static final Pattern FORM = Pattern.compile("(?:\\[([\\w:.%-]+)]|([\\w.-]+))(?::(\\d{1,5}))?");

    /** Returns null if the text is not an address. */
    static Address parse(String text) {
        Matcher parts = FORM.matcher(text);
        if (!parts.matches()) {
            return null;
        }
        int port = parts.group(3) == null ? 7301 : Integer.parseInt(parts.group(3));
        return port < 1 || port > 0xffff ? null : new Address(parts.group(parts.group(1) == null ? 2 : 1), port);
    }

    static List<Address> parseList(String text) {
        List<Address> addresses = new ArrayList<>();
        for (String part : text.split(",", -1)) {
            Address address = parse(part.strip());
            if (address == null) {
                // The text may be a mistyped login, so the message must not repeat it.
                throw new IllegalArgumentException("invalid address: expected HOST, HOST:PORT or [IPV6]:PORT");
            }
            addresses.add(address);
        }
        return addresses;
    }

    @Override
    public String toString() {
        return (host.contains(":") ? "[" + host + "]" : host) + ":" + port;
    }
}
