package annulus.conformance;

import annulus.AnnulusException;
import annulus.Client;
import annulus.Namespace;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;

/** The test program that docs/reference/conformance.md specifies. Each tagged command runs on a thread. */
public final class Driver {
    private Driver() { }

    public static void main(String[] arguments) throws IOException, InterruptedException {
        try (Client client = connect(System.getenv())) {
            Map<String, Namespace> namespaces = new ConcurrentHashMap<>();
            ExecutorService threads = Executors.newCachedThreadPool();
            BufferedReader in = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.ISO_8859_1));
            for (String line = in.readLine(); line != null; line = in.readLine()) {
                List<String> words = List.of(line.split(" "));
                if (line.startsWith("@")) {
                    Command command = new Command(client, namespaces, words.subList(1, words.size()));
                    threads.execute(() -> print(words.get(0) + " " + command.run()));
                } else {
                    print(new Command(client, namespaces, words).run());
                }
            }
            threads.shutdown();
            threads.awaitTermination(1, TimeUnit.DAYS);
        } catch (AnnulusException | IllegalArgumentException error) {
            System.err.println(error);
            System.exit(1);
        }
    }

    private static Client connect(Map<String, String> environment) {
        Duration timeout = Duration.ofMillis(Long.parseLong(environment.getOrDefault("ANNULUS_TIMEOUT_MS", "1000")));
        Client.Builder builder = Client.builder(environment.get("ANNULUS_ADDRESS"));
        if (environment.containsKey("ANNULUS_TLS_CA")) {
            builder.tlsCa(Path.of(environment.get("ANNULUS_TLS_CA")));
        }
        builder.repeatWrites("1".equals(environment.get("ANNULUS_REPEAT_WRITES")));
        return builder.timeout(timeout).connectTimeout(timeout).connect();
    }

    private static synchronized void print(String result) {
        System.out.writeBytes((result + "\n").getBytes(StandardCharsets.ISO_8859_1));
        System.out.flush();
    }
}
