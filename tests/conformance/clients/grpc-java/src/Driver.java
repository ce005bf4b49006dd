import com.google.protobuf.Empty;
import com.google.protobuf.StringValue;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.MethodDescriptor;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.ProtoUtils;
import io.grpc.stub.ClientCalls;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.TimeUnit;

/** A grpc-java client that makes one call for each target on standard input. See ../../../README.md. */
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

  private static String call(Channel channel) {
    CallOptions options = CallOptions.DEFAULT.withDeadlineAfter(1, TimeUnit.MINUTES);
    try {
      return "ok " + ClientCalls.blockingUnaryCall(channel, GET_NAME, options, Empty.getDefaultInstance()).getValue();
    } catch (StatusRuntimeException error) {
      return "error " + error.getMessage().replace('\n', ' ');
    }
  }

  public static void main(String[] arguments) {
    Map<String, Channel> channels = new HashMap<>();
    new BufferedReader(new InputStreamReader(System.in))
        .lines()
        .forEach(target -> System.out.println(call(channels.computeIfAbsent(target, Driver::connect))));
  }
}
