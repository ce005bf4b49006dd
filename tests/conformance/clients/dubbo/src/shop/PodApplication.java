// A Dubbo 3 application that runs in a pod. It takes the standard Dubbo properties, and its role as an argument.
//
// A provider starts slowly. A consumer makes one call for each HTTP request that it receives at :8080/who.
// Both watch the configuration greeting.yaml through Dubbo's configuration center.
package shop;

import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;
import java.nio.charset.StandardCharsets;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicReference;
import org.apache.dubbo.config.ReferenceConfig;
import org.apache.dubbo.config.ServiceConfig;
import org.apache.dubbo.config.bootstrap.DubboBootstrap;
import org.apache.dubbo.rpc.RpcContext;
import org.apache.dubbo.rpc.model.ApplicationModel;

public class PodApplication {
    public record Provider(Lifecycle lifecycle) implements Greeter {
        @Override
        public String who() {
            return lifecycle.who();
        }
    }

    private static void watchGreeting() throws Exception {
        var center = ApplicationModel.defaultModel().modelEnvironment().getDynamicConfiguration().orElseThrow();
        var content = new AtomicReference<>(center.getConfig("greeting.yaml", "DEFAULT_GROUP"));
        center.addListener("greeting.yaml", "DEFAULT_GROUP", event -> content.set(event.getContent()));
        Greeting.serve(() -> String.valueOf(content.get()).replace("greeting: ", ""));
    }

    /** Loads the classes that a call needs, which takes longer than Dubbo's timeout on a busy node. */
    private static void makeFirstCall(Greeter greeter) {
        RpcContext.getClientAttachment().setAttachment("timeout", 60_000);
        try {
            greeter.who();
        } catch (IllegalStateException stillStarting) {
            // The call loads the classes even if the provider is not ready yet.
        }
    }

    private static void provide() throws Exception {
        Lifecycle lifecycle = new Lifecycle();
        ServiceConfig<Greeter> service = new ServiceConfig<>();
        service.setInterface(Greeter.class);
        service.setRef(new Provider(lifecycle));
        DubboBootstrap.getInstance().service(service).start();
        watchGreeting();
        ReferenceConfig<Greeter> self = new ReferenceConfig<>();
        self.setInterface(Greeter.class);
        self.setUrl("dubbo://127.0.0.1:20880");
        makeFirstCall(self.get());
        lifecycle.warmUp();
    }

    private static void consume() throws Exception {
        ReferenceConfig<Greeter> reference = new ReferenceConfig<>();
        reference.setInterface(Greeter.class);
        DubboBootstrap.getInstance().reference(reference).start();
        watchGreeting();
        Greeter greeter = reference.get();
        makeFirstCall(greeter);
        HttpServer server = HttpServer.create(new InetSocketAddress(8080), 0);
        server.setExecutor(Executors.newCachedThreadPool());
        server.createContext("/who", exchange -> {
            int status = 200;
            String response;
            try {
                response = greeter.who();
            } catch (RuntimeException error) {
                status = 502;
                response = error.toString();
            }
            byte[] body = response.getBytes(StandardCharsets.UTF_8);
            exchange.sendResponseHeaders(status, body.length);
            exchange.getResponseBody().write(body);
            exchange.close();
        });
        server.start();
    }

    public static void main(String[] arguments) throws Exception {
        if (arguments[0].equals("provider")) {
            provide();
        } else {
            consume();
        }
    }
}
