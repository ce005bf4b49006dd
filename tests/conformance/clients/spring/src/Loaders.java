import com.alibaba.cloud.nacos.utils.NacosConfigUtils;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.File;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.springframework.boot.context.properties.bind.Bindable;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.boot.context.properties.source.ConfigurationPropertyName;
import org.springframework.boot.context.properties.source.ConfigurationPropertySources;
import org.springframework.boot.env.PropertiesPropertySourceLoader;
import org.springframework.boot.env.YamlPropertySourceLoader;
import org.springframework.core.env.EnumerablePropertySource;
import org.springframework.core.env.AbstractEnvironment;
import org.springframework.core.io.ByteArrayResource;

/**
 * Replaces each [type, content] pair in a JSON file with its properties, or with null if Spring rejects it.
 * With a prefix as the second argument, the result is instead the map that Spring binds at that prefix.
 */
public class Loaders {
    public static void main(String[] args) throws Exception {
        ObjectMapper json = new ObjectMapper();
        File file = new File(args[0]);
        List<Map<String, String>> results = new ArrayList<>();
        for (String[] config : json.readValue(file, String[][].class)) {
            try {
                results.add(load(config[0].equals("yaml"), config[1], args.length > 1 ? args[1] : null));
            } catch (RuntimeException rejected) {
                results.add(null);
            }
        }
        json.writeValue(file, results);
    }

    private static Map<String, String> load(boolean isYaml, String content, String prefix) throws Exception {
        var loader = isYaml ? new YamlPropertySourceLoader() : new PropertiesPropertySourceLoader();
        // Spring Cloud Alibaba escapes non-ASCII text in properties before it calls the loader.
        String text = isYaml ? content : NacosConfigUtils.selectiveConvertUnicode(content);
        Map<String, String> values = new HashMap<>();
        var environment = new AbstractEnvironment() {};
        for (var document : loader.load("config", new ByteArrayResource(text.getBytes(StandardCharsets.UTF_8)))) {
            environment.getPropertySources().addFirst(document);
            for (String name : ((EnumerablePropertySource<?>) document).getPropertyNames()) {
                values.put(normalize(name), String.valueOf(document.getProperty(name)));
            }
        }
        if (prefix == null) {
            return values;
        }
        ConfigurationPropertySources.attach(environment);
        // The binder keeps an undefined placeholder as text, whereas @Value fails, as this call does.
        values.values().forEach(environment::resolveRequiredPlaceholders);
        return Binder.get(environment).bind(prefix, Bindable.mapOf(String.class, String.class)).orElse(Map.of());
    }

    /** Removes the dots before brackets if Spring's binder considers the result to be the same name. */
    private static String normalize(String name) {
        String usual = name.replaceAll("\\.(?=\\[[^\\]]+\\])", "");
        var original = ConfigurationPropertyName.adapt(name, '.');
        return ConfigurationPropertyName.adapt(usual, '.').equals(original) ? usual : name;
    }
}
