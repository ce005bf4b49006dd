// A Spring Cloud Gateway that imports its routes from the configuration NAME.yaml.
//
// Options: server, username, password, name (of the application), port, and properties (further settings).
// Without options, it takes only the standard Spring properties, which is how it runs in a pod.
package shop;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.OutputStream;
import java.io.PrintStream;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.annotation.Configuration;

@Configuration(proxyBeanMethods = false)
@EnableAutoConfiguration
public class Application {
    public static void main(String[] arguments) throws Exception {
        if (arguments.length == 0) {
            var context = SpringApplication.run(Application.class);
            Greeting.serve(() -> context.getEnvironment().getProperty("greeting"));
            return;
        }
        // Keep the output of libraries out of the drivers' protocol (tests/conformance/README.md).
        PrintStream out = System.out;
        System.setOut(System.err);
        JsonNode options = new ObjectMapper().readTree(arguments[0]);
        System.setProperty("spring.application.name", options.get("name").asText());
        System.setProperty("spring.config.import", "nacos:" + options.get("name").asText() + ".yaml");
        System.setProperty("spring.cloud.nacos.server-addr", options.get("server").asText());
        System.setProperty("spring.cloud.nacos.username", options.get("username").asText());
        System.setProperty("spring.cloud.nacos.password", options.get("password").asText());
        System.setProperty("spring.cloud.nacos.discovery.ip", "127.0.0.1");
        System.setProperty("server.address", "127.0.0.1");
        System.setProperty("server.port", options.get("port").asText());
        options.path("properties").fields().forEachRemaining(e -> System.setProperty(e.getKey(), e.getValue().asText()));
        SpringApplication.run(Application.class);
        out.println("{\"event\": \"ready\", \"client\": \"Spring Cloud Gateway\"}");
        System.in.transferTo(OutputStream.nullOutputStream());
        System.exit(0);
    }
}
