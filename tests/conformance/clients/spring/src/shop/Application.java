// A typical Spring Cloud Alibaba application that registers on startup, discovers other services,
// and deregisters on shutdown. It implements the driver protocol (tests/conformance/README.md).
package shop;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.FileDescriptor;
import java.io.FileOutputStream;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.cloud.client.ServiceInstance;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.cloud.client.loadbalancer.LoadBalanced;
import org.springframework.cloud.client.serviceregistry.Registration;
import org.springframework.cloud.client.serviceregistry.ServiceRegistry;
import org.springframework.cloud.context.config.annotation.RefreshScope;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.stereotype.Component;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestTemplate;

@Configuration(proxyBeanMethods = false)
@EnableAutoConfiguration
public class Application {
    private static final ObjectMapper JSON = new ObjectMapper();
    private static final PrintStream OUT = new PrintStream(new FileOutputStream(FileDescriptor.out), true);

    @Bean
    @LoadBalanced
    RestTemplate rest() {
        return new RestTemplate();
    }

    @RestController
    public static class Greeter {
        private final String name;

        Greeter(@Value("${spring.application.name}") String name) {
            this.name = name;
        }

        @GetMapping("/who")
        public String who() {
            return name;
        }
    }

    /** Holds the "greeting" property. Spring recreates this bean when the configuration changes. */
    @Component
    @RefreshScope
    public static class Settings {
        @Value("${greeting:none}")
        private String greeting;

        public String greeting() {
            return greeting;
        }
    }

    private static void emit(Object... pairs) throws Exception {
        Map<String, Object> message = new LinkedHashMap<>();
        for (int i = 0; i < pairs.length; i += 2) {
            message.put((String) pairs[i], pairs[i + 1]);
        }
        OUT.write((JSON.writeValueAsString(message) + "\n").getBytes(StandardCharsets.UTF_8));
        OUT.flush();
    }

    private static List<Object> shown(List<ServiceInstance> instances) {
        List<Object> all = new ArrayList<>();
        for (ServiceInstance one : instances) {
            all.add(Map.of("ip", one.getHost(), "port", one.getPort(), "uri", one.getUri().toString(),
                "metadata", one.getMetadata()));
        }
        return all;
    }

    @SuppressWarnings("unchecked")
    private static Object run(ConfigurableApplicationContext shop, JsonNode command) {
        String service = command.path("service").asText();
        switch (command.get("do").asText()) {
            case "services":
                return shop.getBean(DiscoveryClient.class).getServices();
            case "list":
                return shown(shop.getBean(DiscoveryClient.class).getInstances(service));
            case "call":
                return shop.getBean(RestTemplate.class).getForObject("http://" + service + "/who", String.class);
            case "set_status":
                shop.getBean(ServiceRegistry.class)
                    .setStatus(shop.getBean(Registration.class), command.get("status").asText());
                return true;
            case "status":
                return shop.getBean(ServiceRegistry.class).getStatus(shop.getBean(Registration.class));
            case "greeting":
                return shop.getBean(Settings.class).greeting();
            case "property":
                return shop.getEnvironment().getProperty(command.get("name").asText());
            default:
                throw new IllegalArgumentException("this application has no " + command.get("do"));
        }
    }

    public static void main(String[] arguments) throws Exception {
        // Keep library output out of the driver protocol.
        System.setOut(System.err);
        JsonNode options = JSON.readTree(arguments[0]);
        String server = options.get("server").asText();
        Map<String, String> properties = new LinkedHashMap<>();
        properties.put("spring.application.name", options.get("name").asText());
        properties.put("server.address", "127.0.0.1");
        properties.put("server.port", "0");
        properties.put("spring.cloud.nacos.discovery.server-addr", server);
        properties.put("spring.cloud.nacos.discovery.ip", "127.0.0.1");
        properties.put("spring.cloud.nacos.config.server-addr", server);
        // The import is optional because not every test publishes this configuration.
        properties.put("spring.config.import", "optional:nacos:" + options.get("name").asText() + ".yaml");
        options.path("properties").fields().forEachRemaining(e -> properties.put(e.getKey(), e.getValue().asText()));
        ConfigurableApplicationContext shop = new SpringApplicationBuilder(Application.class)
            .run(properties.entrySet().stream().map(e -> "--" + e.getKey() + "=" + e.getValue()).toArray(String[]::new));
        emit("event", "ready", "client", "Spring Cloud Alibaba");
        BufferedReader lines = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = lines.readLine(); line != null; line = lines.readLine()) {
            JsonNode command = JSON.readTree(line);
            int id = command.get("id").asInt();
            if (command.get("do").asText().equals("close")) {
                shop.close();
                emit("id", id, "value", null);
                break;
            }
            try {
                emit("id", id, "value", run(shop, command));
            } catch (Exception error) {
                emit("id", id, "error", error.toString());
            }
        }
        System.exit(0);
    }
}
