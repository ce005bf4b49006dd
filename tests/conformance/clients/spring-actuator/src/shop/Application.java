// A Spring Cloud Alibaba application with Actuator, and with a setting that it reads only once.
package shop;

import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.Arrays;
import java.util.concurrent.Semaphore;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.web.bind.annotation.RequestMapping;
import org.springframework.web.bind.annotation.RestController;

/**
 * With the argument "stepwise", a test controls the startup through port 8081. The application pauses before it
 * reads its configuration, and again before it registers. /step names the current pause, and /continue ends it.
 */
@EnableAutoConfiguration
@RestController
public class Application {
    private static final Semaphore permission = new Semaphore(0);
    private static volatile String step = "";
    private static boolean isStepwise;

    private final String database;

    public Application(@Value("${database:packaged}") String database) {
        this.database = database;
        pauseBefore("register");
    }

    @RequestMapping("/database")
    public String database() {
        return database;
    }

    private static void pauseBefore(String next) {
        if (isStepwise) {
            step = next;
            permission.acquireUninterruptibly();
        }
    }

    private static void serveSteps() throws IOException {
        HttpServer server = HttpServer.create(new InetSocketAddress(8081), 0);
        server.createContext("/", exchange -> {
            byte[] body = step.getBytes();
            if (exchange.getRequestURI().getPath().equals("/continue")) {
                step = "";
                permission.release();
            }
            exchange.sendResponseHeaders(200, 0);
            exchange.getResponseBody().write(body);
            exchange.close();
        });
        server.start();
        // Without this, the server's thread would keep the process alive after a failed start.
        Thread.currentThread().setUncaughtExceptionHandler((thread, error) -> Runtime.getRuntime().halt(1));
    }

    public static void main(String[] arguments) throws IOException {
        isStepwise = Arrays.asList(arguments).contains("stepwise");
        if (isStepwise) {
            serveSteps();
        }
        pauseBefore("read");
        SpringApplication.run(Application.class);
    }
}
