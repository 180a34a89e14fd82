package restart;

import static restart.Clients.check;

import io.lettuce.core.cluster.RedisClusterClient;
import jakarta.servlet.http.HttpServletRequest;
import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.time.Duration;
import java.time.Instant;
import java.util.Collection;
import java.util.UUID;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.cache.Cache;
import org.springframework.cache.CacheManager;
import org.springframework.cache.annotation.EnableCaching;
import org.springframework.data.redis.connection.lettuce.LettuceConnectionFactory;
import org.springframework.data.redis.core.StringRedisTemplate;
import org.springframework.integration.redis.util.RedisLockRegistry;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RestController;

/** A Spring Boot application with a cache, sessions and locks in Redis, and a browser that uses it. */
final class SpringClient implements Clients.Client {
    private static final int CACHED_COUNT = 30;

    private final HttpClient browser = HttpClient.newHttpClient();
    private final LettuceConnectionFactory connections;
    private final Cache cache;
    private final URI site;
    /** The cookie of one session, which must survive all restarts and logins. */
    private String cookie;

    @EnableAutoConfiguration
    @EnableCaching
    @RestController
    static class Shop {
        @GetMapping("/fill")
        void fill(HttpServletRequest request) {
            request.getSession().setAttribute("cart", "apples");
        }

        @GetMapping("/login")
        void login(HttpServletRequest request) {
            request.changeSessionId();
        }

        @GetMapping("/cart")
        String cart(HttpServletRequest request) {
            var session = request.getSession(false);
            return session == null ? "no session" : (String) session.getAttribute("cart");
        }
    }

    SpringClient(String address, String password) {
        String redis = "--spring.data.redis.";
        var context = SpringApplication.run(Shop.class,
            redis + "host=" + Clients.HOST, redis + address, redis + "password=" + password,
            "--server.address=" + Clients.HOST, "--server.port=0",
            "--spring.main.banner-mode=off", "--logging.level.root=error");
        connections = context.getBean(LettuceConnectionFactory.class);
        cache = context.getBean(CacheManager.class).getCache(UUID.randomUUID().toString());
        site = URI.create("http://" + Clients.HOST + ":" + context.getEnvironment().getProperty("local.server.port"));
    }

    @Override
    public void use(String name) throws Exception {
        var values = new StringRedisTemplate(connections).opsForValue();
        Clients.roundTrips(name, values::set, values::get);
        for (int number = 0; number < CACHED_COUNT; number++) {
            cache.putIfAbsent(number, "price");
        }
        check("price".equals(cache.get(7, String.class)), "the cache is filled");
        logIn();
        lock();
    }

    @Override
    public String read(String key) {
        return new StringRedisTemplate(connections).opsForValue().get(key);
    }

    @Override
    public Collection<String> list() throws InterruptedException {
        var keys = new StringRedisTemplate(connections).keys("fixed:*");
        // This runs in the background, and reports no error.
        cache.clear();
        Instant deadline = Instant.now().plusSeconds(120);
        for (int number = 0; number < CACHED_COUNT; number++) {
            while (cache.get(number) != null) {
                check(Instant.now().isBefore(deadline), "one clear empties the cache");
                Thread.sleep(100);
            }
        }
        return keys;
    }

    @Override
    public int nodes() {
        return ((RedisClusterClient) connections.getRequiredNativeClient()).getPartitions().size();
    }

    private void logIn() throws Exception {
        String before = cookie == null ? cookieOf(get("/fill", "none=")) : cookie;
        // If the login fails, the ID is unknown.
        cookie = null;
        cookie = cookieOf(get("/login", before));
        check(get("/cart", cookie).body().equals("apples"), "the new ID has the session");
        check(get("/cart", before).body().equals("no session"), "the old ID is invalid");
    }

    private void lock() {
        String key = UUID.randomUUID().toString();
        var first = new RedisLockRegistry(connections, "locks", Duration.ofHours(1));
        var second = new RedisLockRegistry(connections, "locks", Duration.ofHours(1));
        check(first.obtain(key).tryLock() && !second.obtain(key).tryLock(), "a lock has one holder");
        first.renewLock(key);
        first.obtain(key).unlock();
        check(second.obtain(key).tryLock(), "a released lock is free");
        second.obtain(key).unlock();
    }

    private HttpResponse<String> get(String path, String session) throws Exception {
        var request = HttpRequest.newBuilder(site.resolve(path)).header("Cookie", session).build();
        var response = browser.send(request, HttpResponse.BodyHandlers.ofString());
        if (response.statusCode() != 200) {
            throw new IOException(path + " returned HTTP " + response.statusCode());
        }
        return response;
    }

    private static String cookieOf(HttpResponse<String> response) {
        return response.headers().firstValue("Set-Cookie").orElseThrow().split(";")[0];
    }
}
