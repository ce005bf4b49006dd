import com.alibaba.cloud.nacos.utils.NacosConfigUtils;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.File;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.springframework.boot.context.properties.source.ConfigurationPropertyName;
import org.springframework.boot.env.PropertiesPropertySourceLoader;
import org.springframework.boot.env.YamlPropertySourceLoader;
import org.springframework.core.env.EnumerablePropertySource;
import org.springframework.core.io.ByteArrayResource;

/** Replaces each [type, content] pair in a JSON file with its properties, or with null if Spring rejects it. */
public class Loaders {
    public static void main(String[] args) throws Exception {
        ObjectMapper json = new ObjectMapper();
        File file = new File(args[0]);
        List<Map<String, String>> results = new ArrayList<>();
        for (String[] config : json.readValue(file, String[][].class)) {
            try {
                results.add(load(config[0].equals("yaml"), config[1]));
            } catch (RuntimeException rejected) {
                results.add(null);
            }
        }
        json.writeValue(file, results);
    }

    private static Map<String, String> load(boolean isYaml, String content) throws Exception {
        var loader = isYaml ? new YamlPropertySourceLoader() : new PropertiesPropertySourceLoader();
        // Spring Cloud Alibaba escapes non-ASCII text in properties before it calls the loader.
        String text = isYaml ? content : NacosConfigUtils.selectiveConvertUnicode(content);
        Map<String, String> values = new HashMap<>();
        for (var document : loader.load("config", new ByteArrayResource(text.getBytes(StandardCharsets.UTF_8)))) {
            for (String name : ((EnumerablePropertySource<?>) document).getPropertyNames()) {
                values.put(normalize(name), String.valueOf(document.getProperty(name)));
            }
        }
        return values;
    }

    /** Removes the dots before brackets if Spring's binder considers the result to be the same name. */
    private static String normalize(String name) {
        String usual = name.replaceAll("\\.(?=\\[[^\\]]+\\])", "");
        var original = ConfigurationPropertyName.adapt(name, '.');
        return ConfigurationPropertyName.adapt(usual, '.').equals(original) ? usual : name;
    }
}
