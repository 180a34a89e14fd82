import static java.nio.charset.StandardCharsets.UTF_8;

import annulus.Client;
import annulus.Key;
import annulus.Namespace;
import annulus.Range;
import java.time.Duration;
import java.util.List;

/** Finds people by their city. The argument is the cluster's address. */
final class Lookup {
    private final Namespace people;
    private final Namespace byCity;

    private Lookup(Client client) {
        people = client.namespace("people");
        byCity = client.namespace("people-by-city");
    }

    public static void main(String[] args) {
        try (Client client = Client.builder(args[0]).timeout(Duration.ofSeconds(10)).connect()) {
            Lookup lookup = new Lookup(client);
            lookup.save("ada", "London");
            lookup.save("bob", "London");
            lookup.save("bob", "Paris");
            System.out.println(lookup.find("London")); // [ada]
            System.out.println(lookup.find("Paris")); // [bob]
        }
    }

    /** In this order, a crash can leave an extra index entry, but no record without one. */
    private void save(String id, String city) {
        byCity.put(Key.of(city, id), new byte[0]);
        people.put(Key.of(id), city.getBytes(UTF_8));
    }

    /** The index only lists candidates, so each is checked against its record. */
    private List<String> find(String city) {
        return byCity.range(Range.of(city)).stream()
                .map(entry -> new String(entry.key().item(), UTF_8))
                .filter(id -> people.get(Key.of(id)).map(value -> city.equals(new String(value, UTF_8))).orElse(false))
                .toList();
    }
}
