// A Dubbo 3 provider or consumer of Greeter that speaks the drivers' protocol (tests/conformance/README.md).
//
// Options: server, username, password, name (of the application), role (provider or consumer), id (what a
// provider returns; defaults to the name), and properties (Dubbo settings, which override those below).
package shop;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import org.apache.dubbo.config.ReferenceConfig;
import org.apache.dubbo.config.ServiceConfig;
import org.apache.dubbo.config.bootstrap.DubboBootstrap;
import org.apache.dubbo.registry.client.metadata.ServiceInstanceMetadataUtils;
import org.apache.dubbo.rpc.RpcContext;
import org.apache.dubbo.rpc.model.ApplicationModel;

public class Application {
    private static final ObjectMapper JSON = new ObjectMapper();
    private static final PrintStream OUT = System.out;
    private static final ReferenceConfig<Greeter> REFERENCE = new ReferenceConfig<>();
    private static final Map<String, Integer> RESPONSES = new HashMap<>();
    private static final Map<String, Integer> FAILURES = new HashMap<>();

    public record Provider(String who) implements Greeter {}

    private static synchronized void call() {
        try {
            RESPONSES.merge(REFERENCE.get().who(), 1, Integer::sum);
        } catch (RuntimeException error) {
            FAILURES.merge(error.toString(), 1, Integer::sum);
        }
    }

    /** Returns the number of responses by provider and of failures by message since the previous report. */
    private static synchronized Object report() {
        Object counts = Map.of("responses", Map.copyOf(RESPONSES), "failures", Map.copyOf(FAILURES));
        RESPONSES.clear();
        FAILURES.clear();
        return counts;
    }

    private static Object run(JsonNode command) {
        switch (command.get("do").asText()) {
            case "call":
                for (int i = 0; i < command.path("times").asInt(1); i++) {
                    call();
                }
                return report();
            case "call_with_retries":
                RpcContext.getClientAttachment().setObjectAttachment("retries", 2);
                RpcContext.getClientAttachment().setObjectAttachment("timeout", command.get("timeout_ms").asInt());
                call();
                return report();
            case "keep_calling":
                Executors.newSingleThreadScheduledExecutor().scheduleWithFixedDelay(
                    Application::call, 0, command.path("pause_ms").asInt(20), TimeUnit.MILLISECONDS);
                return true;
            case "report":
                return report();
            case "deregister":
                ServiceInstanceMetadataUtils.unregisterMetadataAndInstance(ApplicationModel.defaultModel());
                return true;
            case "close":
                DubboBootstrap.getInstance().stop();
                return true;
            default:
                throw new IllegalArgumentException("unknown command " + command.get("do"));
        }
    }

    private static void configure(JsonNode options) throws Exception {
        String address = "nacos://" + options.get("server").asText();
        if (!options.path("username").asText().isEmpty()) {
            address += "?username=" + options.get("username").asText() + "&password=" + options.get("password").asText();
        }
        System.setProperty("dubbo.registry.address", address);
        System.setProperty("dubbo.application.name", options.get("name").asText());

        // The remaining settings only adapt the application to tests.
        System.setProperty("dubbo.application.qos-enable", "false");
        System.setProperty("dubbo.protocol.name", "dubbo");
        // Retries would hide failed calls, and a busy machine can exceed the default timeout of one second.
        System.setProperty("dubbo.consumer.retries", "0");
        System.setProperty("dubbo.consumer.timeout", "20000");
        // Given a loopback address, Dubbo listens on all interfaces instead. It does accept a name for one.
        Path hosts = Path.of(System.getProperty("user.home"), "hosts");
        Files.writeString(hosts, "127.0.0.1 localhost provider.test\n");
        System.setProperty("jdk.net.hosts.file", hosts.toString());
        System.setProperty("dubbo.protocol.host", "provider.test");
        // Dubbo's own search for a port starts at 20880, so providers that start together would collide.
        try (ServerSocket free = new ServerSocket(0, 1, InetAddress.getLoopbackAddress())) {
            System.setProperty("dubbo.protocol.port", String.valueOf(free.getLocalPort()));
        }
        options.path("properties").fields().forEachRemaining(e -> System.setProperty(e.getKey(), e.getValue().asText()));
    }

    public static void main(String[] arguments) throws Exception {
        // Keep the output of libraries out of the protocol.
        System.setOut(System.err);
        // Without this, Dubbo's threads would keep the process alive after a failed start.
        Thread.currentThread().setUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        JsonNode options = JSON.readTree(arguments[0]);
        configure(options);
        if (options.get("role").asText().equals("provider")) {
            String id = options.path("id").asText(options.get("name").asText());
            ServiceConfig<Greeter> service = new ServiceConfig<>();
            service.setInterface(Greeter.class);
            service.setRef(new Provider(id));
            DubboBootstrap.getInstance().service(service).start();
        } else {
            REFERENCE.setInterface(Greeter.class);
            DubboBootstrap.getInstance().reference(REFERENCE).start();
        }
        OUT.println(JSON.writeValueAsString(Map.of("event", "ready", "client", "Dubbo")));
        BufferedReader lines = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = lines.readLine(); line != null; line = lines.readLine()) {
            JsonNode command = JSON.readTree(line);
            OUT.println(JSON.writeValueAsString(Map.of("id", command.get("id"), "value", run(command))));
            if (command.get("do").asText().equals("close")) {
                break;
            }
        }
        System.exit(0);
    }
}
