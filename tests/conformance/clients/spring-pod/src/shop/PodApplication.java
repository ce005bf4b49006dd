// A Spring Cloud Alibaba provider that runs in a pod and starts slowly. It takes the standard Spring properties.
package shop;

import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.http.ResponseEntity;
import org.springframework.web.bind.annotation.RequestMapping;
import org.springframework.web.bind.annotation.RestController;

@EnableAutoConfiguration
@RestController
public class PodApplication {
    private static Lifecycle lifecycle;

    @RequestMapping("/who")
    public ResponseEntity<String> who() {
        try {
            return ResponseEntity.ok(lifecycle.who());
        } catch (IllegalStateException error) {
            return ResponseEntity.status(503).body(error.getMessage());
        }
    }

    public static void main(String[] arguments) throws Exception {
        lifecycle = new Lifecycle();
        try {
            var context = SpringApplication.run(PodApplication.class, arguments);
            Greeting.serve(() -> context.getEnvironment().getProperty("greeting"));
        } catch (RuntimeException error) {
            // Spring has logged the error. The readiness endpoint's thread would keep the JVM running.
            System.exit(1);
        }
        lifecycle.warmUp();
    }
}
