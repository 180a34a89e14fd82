package annulus;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.io.IOException;
import java.net.BindException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.ThreadLocalRandom;

/** Three real nodes on loopback, from the program that ANNULUS_BIN names. */
final class Nodes {
    /** The login of an administrator. */
    String login;

    private final Path directory;
    private final List<Process> processes = new ArrayList<>();
    private final List<String> addresses = new ArrayList<>();

    Nodes(Path directory) {
        this.directory = directory;
    }

    void start() throws IOException, InterruptedException {
        Runtime.getRuntime().addShutdownHook(new Thread(() -> processes.forEach(Process::destroyForcibly)));
        // These ports lie below the ephemeral range, so no outgoing connection takes one meanwhile.
        for (int port = 23_000 + ThreadLocalRandom.current().nextInt(400); addresses.size() < 9; port++) {
            try (ServerSocket probe = new ServerSocket(port, 1, InetAddress.getByName("127.0.0.1"))) {
                addresses.add("127.0.0.1:" + probe.getLocalPort());
            } catch (BindException taken) {
                continue;
            }
        }
        for (int node = 0; node < 3; node++) {
            processes.add(command("serve --shards 2 --memory 256MiB --spin 0s --partition-bits 8 --disk-reserve 16MiB"
                    + " --value-size-max 4MiB --data-dir node" + node + " --listen " + addresses.get(node)
                    + " --peer-listen " + addresses.get(3 + node) + " --admin-listen " + addresses.get(6 + node)
                    + " --join " + String.join(",", addresses.subList(3, 6)))
                    .redirectErrorStream(true).redirectOutput(directory.resolve(node + ".log").toFile()).start());
        }
        run("status --wait --all-up --timeout 120s");
    }

    String addresses() {
        return String.join(",", addresses.subList(0, 3));
    }

    /** Runs a command of the program, and returns its output. */
    String run(String arguments) throws IOException, InterruptedException {
        Path errors = directory.resolve("errors");
        Process process = command(arguments).redirectError(errors.toFile()).start();
        String output = new String(process.getInputStream().readAllBytes(), StandardCharsets.UTF_8);
        assertEquals(0, process.waitFor(), arguments + ": " + Files.readString(errors));
        return output.strip();
    }

    void signal(int node, String signal) throws IOException, InterruptedException {
        assertEquals(0, new ProcessBuilder("sh", "-c", "kill -" + signal + " " + processes.get(node).pid()).start()
                .waitFor());
    }

    void stop() {
        processes.forEach(process -> process.destroyForcibly().onExit().join());
    }

    private ProcessBuilder command(String arguments) {
        List<String> words = new ArrayList<>(List.of(arguments.split(" ")));
        words.add(0, Path.of(System.getenv("ANNULUS_BIN")).toAbsolutePath().toString());
        ProcessBuilder builder = new ProcessBuilder(words).directory(directory.toFile());
        builder.environment().clear();
        builder.environment().put("HOME", directory.toString());
        builder.environment().put("ANNULUS_ADDR", addresses());
        if (login != null) {
            builder.environment().put("ANNULUS_LOGIN", login);
        }
        return builder;
    }
}
