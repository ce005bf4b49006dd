// Driver for nacos-client (Java): reads commands as JSON lines from stdin, and writes responses and events to
// stdout. tests/conformance/README.md describes the protocol. It compiles against 1.4.8, 2.5.1 and 3.2.1 alike.

import com.alibaba.nacos.api.NacosFactory;
import com.alibaba.nacos.api.config.ConfigService;
import com.alibaba.nacos.api.config.listener.AbstractListener;
import com.alibaba.nacos.api.config.listener.Listener;
import com.alibaba.nacos.api.naming.NamingMaintainFactory;
import com.alibaba.nacos.api.naming.NamingMaintainService;
import com.alibaba.nacos.api.naming.NamingService;
import com.alibaba.nacos.api.naming.listener.Event;
import com.alibaba.nacos.api.naming.listener.EventListener;
import com.alibaba.nacos.api.naming.listener.NamingEvent;
import com.alibaba.nacos.api.naming.pojo.Instance;
import com.alibaba.nacos.api.naming.pojo.ListView;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.FileDescriptor;
import java.io.FileOutputStream;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Proxy;
import java.nio.charset.StandardCharsets;
import java.security.SecureRandom;
import java.util.ArrayList;
import java.util.Base64;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import javax.crypto.Cipher;
import javax.crypto.spec.SecretKeySpec;

public final class Driver {
    private static final ObjectMapper JSON = new ObjectMapper();
    private static final PrintStream OUT = new PrintStream(new FileOutputStream(FileDescriptor.out), true);

    private final Properties properties;
    private final NamingService naming;
    private final Map<String, EventListener> listeners = new ConcurrentHashMap<>();
    private final Map<String, Listener> configListeners = new ConcurrentHashMap<>();
    private ConfigService configs;
    private NamingMaintainService maintenance;

    private Driver(Properties properties) throws Exception {
        this.properties = properties;
        this.naming = NacosFactory.createNamingService(properties);
    }

    private static void emit(Map<String, Object> message) throws Exception {
        message.put("at", System.currentTimeMillis() / 1000.0);
        String line = JSON.writeValueAsString(message);
        synchronized (OUT) {
            OUT.write((line + "\n").getBytes(StandardCharsets.UTF_8));
            OUT.flush();
        }
    }

    private static Map<String, Object> message(Object... pairs) {
        Map<String, Object> map = new LinkedHashMap<>();
        for (int i = 0; i < pairs.length; i += 2) {
            map.put((String) pairs[i], pairs[i + 1]);
        }
        return map;
    }

    private static List<Object> shown(List<Instance> hosts) {
        List<Object> all = new ArrayList<>();
        for (Instance host : hosts) {
            all.add(message("id", host.getInstanceId(), "ip", host.getIp(), "port", host.getPort(),
                "weight", host.getWeight(), "healthy", host.isHealthy(), "enabled", host.isEnabled(),
                "ephemeral", host.isEphemeral(), "cluster", host.getClusterName(),
                "metadata", host.getMetadata()));
        }
        return all;
    }

    private static Instance entry(JsonNode node) {
        Instance instance = new Instance();
        instance.setIp(node.get("ip").asText());
        instance.setPort(node.get("port").asInt());
        instance.setWeight(node.get("weight").asDouble());
        instance.setHealthy(node.get("healthy").asBoolean());
        instance.setEnabled(node.get("enabled").asBoolean());
        instance.setEphemeral(node.get("ephemeral").asBoolean());
        String cluster = node.get("cluster").asText();
        instance.setClusterName(cluster.isEmpty() ? "DEFAULT" : cluster);
        Map<String, String> metadata = new HashMap<>();
        node.get("metadata").fields().forEachRemaining(e -> metadata.put(e.getKey(), e.getValue().asText()));
        instance.setMetadata(metadata);
        return instance;
    }

    private static List<String> texts(JsonNode node) {
        List<String> all = new ArrayList<>();
        node.forEach(text -> all.add(text.asText()));
        return all;
    }

    private Object batch(String method, JsonNode command, String service, String group) throws Exception {
        List<Instance> instances = new ArrayList<>();
        command.get("instances").forEach(instance -> instances.add(entry(instance)));
        // The Nacos 1 client has no such methods.
        NamingService.class.getMethod(method, String.class, String.class, List.class)
            .invoke(naming, service, group, instances);
        return true;
    }

    private Object watchServices(String verb, String servicePattern, String groupPattern) throws Exception {
        // Only the Nacos 3 client supports fuzzy watches.
        Class<?> kind = Class.forName("com.alibaba.nacos.api.naming.listener.FuzzyWatchEventWatcher");
        Object watcher = Proxy.newProxyInstance(kind.getClassLoader(), new Class<?>[] {kind},
            (self, method, given) -> {
                switch (method.getName()) {
                    case "onEvent": {
                        Class<?> event = given[0].getClass();
                        emit(message("event", "service_name",
                            "service", event.getMethod("getServiceName").invoke(given[0]),
                            "change", event.getMethod("getChangeType").invoke(given[0])));
                        return null;
                    }
                    case "hashCode":
                        return 1;
                    case "equals":
                        // All watchers are equal, so that a new one can cancel a watch.
                        return true;
                    default:
                        return null;
                }
            });
        NamingService.class.getMethod(verb, String.class, String.class, kind)
            .invoke(naming, servicePattern, groupPattern, watcher);
        return true;
    }

    private static String applyCipher(int mode, String key, byte[] data) throws Exception {
        Cipher cipher = Cipher.getInstance("AES");
        cipher.init(mode, new SecretKeySpec(Base64.getDecoder().decode(key), "AES"));
        byte[] result = cipher.doFinal(data);
        return mode == Cipher.ENCRYPT_MODE
            ? Base64.getEncoder().encodeToString(result)
            : new String(result, StandardCharsets.UTF_8);
    }

    /** Makes the client encrypt configurations named cipher-aes-..., as users' plugins do. */
    private static Object joinCipher(String masterKey) throws Exception {
        // The Nacos 1 client has no such plugins.
        Class<?> kind = Class.forName("com.alibaba.nacos.plugin.encryption.spi.EncryptionPluginService");
        Object plugin = Proxy.newProxyInstance(kind.getClassLoader(), new Class<?>[] {kind},
            (self, method, given) -> {
                switch (method.getName()) {
                    case "algorithmName":
                        return "aes";
                    case "generateSecretKey": {
                        byte[] key = new byte[16];
                        new SecureRandom().nextBytes(key);
                        return Base64.getEncoder().encodeToString(key);
                    }
                    case "encryptSecretKey":
                        return applyCipher(Cipher.ENCRYPT_MODE, masterKey,
                            ((String) given[0]).getBytes(StandardCharsets.UTF_8));
                    case "decryptSecretKey":
                        return applyCipher(Cipher.DECRYPT_MODE, masterKey, Base64.getDecoder().decode((String) given[0]));
                    case "encrypt":
                        return applyCipher(Cipher.ENCRYPT_MODE, (String) given[0],
                            ((String) given[1]).getBytes(StandardCharsets.UTF_8));
                    case "decrypt":
                        return applyCipher(Cipher.DECRYPT_MODE, (String) given[0],
                            Base64.getDecoder().decode((String) given[1]));
                    default:
                        throw new UnsupportedOperationException(method.getName());
                }
            });
        Class.forName("com.alibaba.nacos.plugin.encryption.EncryptionPluginManager").getMethod("join", kind)
            .invoke(null, plugin);
        return true;
    }

    private synchronized NamingMaintainService maintenance() throws Exception {
        if (maintenance == null) {
            maintenance = NamingMaintainFactory.createMaintainService(properties);
        }
        return maintenance;
    }

    private synchronized ConfigService configs() throws Exception {
        if (configs == null) {
            configs = NacosFactory.createConfigService(properties);
        }
        return configs;
    }

    private Object publishConfig(JsonNode command, String id, String group) throws Exception {
        String content = command.get("content").asText();
        String type = command.get("type").asText();
        String md5 = command.get("md5").asText();
        if (!md5.isEmpty()) {
            // The Nacos 1 client has no such method.
            return ConfigService.class
                .getMethod("publishConfigCas", String.class, String.class, String.class, String.class)
                .invoke(configs(), id, group, content, md5);
        }
        return type.isEmpty()
            ? configs().publishConfig(id, group, content)
            : configs().publishConfig(id, group, content, type);
    }

    private static Listener makeConfigListener(String id, String group) {
        return new AbstractListener() {
            @Override
            public void receiveConfigInfo(String content) {
                try {
                    emit(message("event", "config", "data_id", id, "group", group, "content", content));
                } catch (Exception error) {
                    error.printStackTrace();
                }
            }
        };
    }

    private Object watchConfigs(String idPattern, String groupPattern) throws Exception {
        // Only the Nacos 3 client supports fuzzy watches.
        Class<?> kind = Class.forName("com.alibaba.nacos.api.config.listener.FuzzyWatchEventWatcher");
        Object watcher = Proxy.newProxyInstance(kind.getClassLoader(), new Class<?>[] {kind},
            (self, method, given) -> {
                switch (method.getName()) {
                    case "onEvent": {
                        Class<?> event = given[0].getClass();
                        emit(message("event", "config_name",
                            "data_id", event.getMethod("getDataId").invoke(given[0]),
                            "group", event.getMethod("getGroup").invoke(given[0]),
                            "change", event.getMethod("getChangedType").invoke(given[0])));
                        return null;
                    }
                    case "hashCode":
                        return System.identityHashCode(self);
                    case "equals":
                        return self == given[0];
                    default:
                        return null;
                }
            });
        ConfigService.class.getMethod("fuzzyWatch", String.class, String.class, kind)
            .invoke(configs(), idPattern, groupPattern, watcher);
        return true;
    }

    private Object run(JsonNode command) throws Exception {
        String id = command.path("data_id").asText();
        String service = command.path("service").asText();
        String group = command.path("group").asText();
        List<String> clusters = texts(command.path("clusters"));
        switch (command.get("do").asText()) {
            case "register":
                naming.registerInstance(service, group, entry(command.get("instance")));
                return true;
            case "deregister":
                naming.deregisterInstance(service, group, entry(command.get("instance")));
                return true;
            case "batch":
                return batch("batchRegisterInstance", command, service, group);
            case "batch_deregister":
                return batch("batchDeregisterInstance", command, service, group);
            case "subscribe": {
                EventListener listener = event -> emitList(event, service, group, clusters);
                listeners.put(service + " " + group + " " + clusters, listener);
                naming.subscribe(service, group, clusters, listener);
                return null;
            }
            case "unsubscribe": {
                EventListener listener = listeners.remove(service + " " + group + " " + clusters);
                naming.unsubscribe(service, group, clusters, listener);
                return null;
            }
            case "list":
                return shown(naming.getAllInstances(service, group, clusters, false));
            case "select":
                return shown(naming.selectInstances(
                    service, group, clusters, command.get("healthy").asBoolean(), false));
            case "select_one":
                return shown(List.of(naming.selectOneHealthyInstance(service, group, clusters))).get(0);
            case "update":
                maintenance().updateInstance(service, group, entry(command.get("instance")));
                return true;
            case "create_service":
                maintenance().createService(service, group, (float) command.get("threshold").asDouble());
                return true;
            case "query_service":
                return maintenance().queryService(service, group).getProtectThreshold();
            case "delete_service":
                return maintenance().deleteService(service, group);
            case "services": {
                ListView<String> view = naming.getServicesOfServer(
                    command.get("page").asInt(), command.get("size").asInt(), group);
                return message("count", view.getCount(), "names", view.getData());
            }
            case "watch_services":
                return watchServices("fuzzyWatch", service, group);
            case "cancel_watch":
                return watchServices("cancelFuzzyWatch", service, group);
            case "join_cipher":
                return joinCipher(command.get("key").asText());
            case "get_config":
                return configs().getConfig(id, group, 5000);
            case "publish_config":
                return publishConfig(command, id, group);
            case "remove_config":
                return configs().removeConfig(id, group);
            case "listen_config": {
                Listener listener = makeConfigListener(id, group);
                configListeners.put(id + " " + group, listener);
                configs().addListener(id, group, listener);
                return null;
            }
            case "watch_configs":
                return watchConfigs(id, group);
            case "get_and_listen_config": {
                Listener listener = makeConfigListener(id, group);
                configListeners.put(id + " " + group, listener);
                return configs().getConfigAndSignListener(id, group, 5000, listener);
            }
            case "stop_config":
                configs().removeListener(id, group, configListeners.remove(id + " " + group));
                return null;
            case "status":
                return naming.getServerStatus();
            case "close":
                naming.shutDown();
                return null;
            default:
                throw new IllegalArgumentException("this SDK has no " + command.get("do"));
        }
    }

    private static void emitList(Event event, String service, String group, List<String> clusters) {
        try {
            emit(message("event", "list", "service", service, "group", group, "clusters", clusters,
                "hosts", shown(((NamingEvent) event).getInstances())));
        } catch (Exception error) {
            error.printStackTrace();
        }
    }

    private void answer(JsonNode command) {
        int id = command.get("id").asInt();
        try {
            try {
                emit(message("id", id, "value", run(command)));
            } catch (InvocationTargetException error) {
                emit(message("id", id, "error", error.getCause().toString()));
            } catch (Exception error) {
                emit(message("id", id, "error", error.toString()));
            }
        } catch (Exception error) {
            error.printStackTrace();
        }
    }

    public static void main(String[] arguments) throws Exception {
        // Keep library output out of the driver protocol.
        System.setOut(System.err);
        JsonNode options = JSON.readTree(arguments[0]);
        Properties properties = new Properties();
        properties.put("serverAddr", options.get("server").asText());
        properties.put("namespace", options.get("namespace").asText());
        for (String name : List.of("username", "password", "contextPath")) {
            if (!options.path(name).asText().isEmpty()) {
                properties.put(name, options.get(name).asText());
            }
        }
        if (options.has("request_timeout_ms")) {
            properties.put("namingRequestTimeout", options.get("request_timeout_ms").asText());
        }
        Driver driver = new Driver(properties);
        emit(message("event", "ready", "client", "nacos-client " + options.get("version").asText()));
        ExecutorService workers = Executors.newCachedThreadPool();
        BufferedReader lines = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = lines.readLine(); line != null; line = lines.readLine()) {
            JsonNode command = JSON.readTree(line);
            workers.execute(() -> driver.answer(command));
        }
        System.exit(0);
    }
}
