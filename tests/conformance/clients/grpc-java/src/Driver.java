import com.google.protobuf.Empty;
import com.google.protobuf.StringValue;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.MethodDescriptor;
import io.grpc.protobuf.ProtoUtils;
import io.grpc.stub.ClientCalls;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;

/** A grpc-java client that calls each target on standard input. See ../../../README.md. */
public class Driver {
  private static final MethodDescriptor<Empty, StringValue> GET_NAME =
      MethodDescriptor.newBuilder(
              ProtoUtils.marshaller(Empty.getDefaultInstance()),
              ProtoUtils.marshaller(StringValue.getDefaultInstance()))
          .setType(MethodDescriptor.MethodType.UNARY)
          .setFullMethodName("shop.Orders/GetName")
          .build();

  private static Channel connect(String target) {
    return Grpc.newChannelBuilder(target, InsecureChannelCredentials.create()).build();
  }

  private static Future<StringValue> start(Channel channel) {
    CallOptions options = CallOptions.DEFAULT.withDeadlineAfter(1, TimeUnit.MINUTES);
    return ClientCalls.futureUnaryCall(channel.newCall(GET_NAME, options), Empty.getDefaultInstance());
  }

  private static String finish(Future<StringValue> call) throws InterruptedException {
    try {
      return "ok " + call.get().getValue();
    } catch (ExecutionException error) {
      return "error " + error.getCause().getMessage().replace('\n', ' ');
    }
  }

  public static void main(String[] arguments) throws Exception {
    Map<String, Channel> channels = new HashMap<>();
    BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
    for (String line; (line = input.readLine()) != null; ) {
      String[] words = line.split(" ");
      Channel channel = channels.computeIfAbsent(words[0], Driver::connect);
      int count = words.length > 1 ? Integer.parseInt(words[1]) : 1;
      for (Future<StringValue> call : Stream.generate(() -> start(channel)).limit(count).toList()) {
        System.out.println(finish(call));
      }
    }
  }
}
