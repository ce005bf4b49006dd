package shop;

import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.time.Duration;
import java.util.concurrent.locks.LockSupport;

/**
 * The slow start and the readiness of a provider that runs in a pod. The provider's framework is unaware of both.
 *
 * <p>Port 8081 serves the readiness probe at /ready. A request for /ready/off makes the probe fail until the next
 * request for /ready/on, while the provider continues to handle calls.
 */
public final class Lifecycle {
    private static final String POD = System.getenv("HOSTNAME");
    private static final Duration WARM_UP = Duration.ofSeconds(Long.getLong("warm-up-seconds", 10));
    private static final Duration CALL_DURATION = Duration.ofMillis(50);

    private volatile boolean warm = WARM_UP.isZero();
    private volatile boolean switchedOff;
    private volatile boolean terminating;

    public Lifecycle() throws IOException {
        Runtime.getRuntime().addShutdownHook(new Thread(() -> terminating = true));
        HttpServer server = HttpServer.create(new InetSocketAddress(8081), 0);
        server.createContext("/ready", exchange -> {
            int status = 200;
            switch (exchange.getRequestURI().getPath()) {
                case "/ready/off" -> switchedOff = true;
                case "/ready/on" -> switchedOff = false;
                default -> status = warm && !switchedOff ? 200 : 503;
            }
            exchange.sendResponseHeaders(status, -1);
            exchange.close();
        });
        server.start();
        // Without this, the server's thread would keep the process alive after a failed start.
        Thread.currentThread().setUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
    }

    /** Blocks until the provider is ready. Call this after the framework has registered the provider. */
    public void warmUp() throws InterruptedException {
        Thread.sleep(WARM_UP.toMillis());
        warm = true;
    }

    /** Handles a call by returning the pod's name, with a suffix if the call arrived after SIGTERM. */
    public String who() {
        if (!warm) {
            throw new IllegalStateException(POD + " is still starting");
        }
        String response = terminating ? POD + " after SIGTERM" : POD;
        // The delay keeps a call in flight nearly all the time.
        LockSupport.parkNanos(CALL_DURATION.toNanos());
        return response;
    }
}
