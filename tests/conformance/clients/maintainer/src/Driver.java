// Driver of nacos-maintainer-client. A command names a method of the naming, configuration, or AI service, and
// gives its arguments as JSON. The response contains the client's own model objects, encoded as JSON again.

import com.alibaba.nacos.maintainer.client.ai.AiMaintainerFactory;
import com.alibaba.nacos.maintainer.client.config.ConfigMaintainerFactory;
import com.alibaba.nacos.maintainer.client.naming.NamingMaintainerFactory;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.FileDescriptor;
import java.io.FileOutputStream;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.nio.charset.StandardCharsets;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Properties;

public final class Driver {
    private static final ObjectMapper JSON = new ObjectMapper();

    /** Calls the first overload whose parameters accept the arguments. */
    private static Object call(Object service, String name, JsonNode given) throws Exception {
        for (Method method : service.getClass().getMethods()) {
            if (!method.getName().equals(name) || method.getParameterCount() != given.size()) {
                continue;
            }
            Object[] values = new Object[given.size()];
            try {
                for (int i = 0; i < values.length; i++) {
                    values[i] = JSON.convertValue(
                        given.get(i), JSON.constructType(method.getGenericParameterTypes()[i]));
                }
            } catch (IllegalArgumentException otherOverload) {
                continue;
            }
            return method.invoke(service, values);
        }
        throw new NoSuchMethodException(name + given);
    }

    public static void main(String[] arguments) throws Exception {
        PrintStream out = new PrintStream(new FileOutputStream(FileDescriptor.out), true, "UTF-8");
        // Output of libraries must not mix with the driver's.
        System.setOut(System.err);
        // The client repeats every rejected request, which would only slow the tests down.
        System.setProperty("MAINTAINER.CLIENT.MAX.RETRY.TIMES", "0");
        // Without retries, the default timeouts of 2 and 5 seconds are too short for a busy machine.
        System.setProperty("MAINTAINER.CLIENT.CONNECT.TIMEOUT", "30000");
        System.setProperty("MAINTAINER.CLIENT.READ.TIMEOUT", "30000");
        JsonNode options = JSON.readTree(arguments[0]);
        Properties properties = new Properties();
        properties.put("serverAddr", options.get("server").asText());
        for (String name : List.of("username", "password")) {
            if (!options.get(name).asText().isEmpty()) {
                properties.put(name, options.get(name).asText());
            }
        }
        Map<String, Object> services = Map.of(
            "naming", NamingMaintainerFactory.createNamingMaintainerService(properties),
            "config", ConfigMaintainerFactory.createConfigMaintainerService(properties),
            "ai", AiMaintainerFactory.createAiMaintainerService(properties));
        out.println(JSON.writeValueAsString(Map.of("event", "ready", "client", "nacos-maintainer-client")));
        BufferedReader lines = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = lines.readLine(); line != null; line = lines.readLine()) {
            JsonNode command = JSON.readTree(line);
            Map<String, Object> response = new HashMap<>(Map.of("id", command.get("id")));
            try {
                Object service = services.get(command.get("do").asText());
                response.put("value", call(service, command.get("method").asText(), command.get("arguments")));
            } catch (InvocationTargetException error) {
                response.put("error", error.getCause().toString());
            } catch (Exception error) {
                response.put("error", error.toString());
            }
            out.println(JSON.writeValueAsString(response));
        }
        System.exit(0);
    }
}
