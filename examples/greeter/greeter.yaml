# Two gRPC servers and a client that calls them through xDS. See docs/guides/grpc.md.
# The containers install grpcio when they start, so they run as root and need access to PyPI.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: greeter
spec:
  replicas: 2
  selector:
    matchLabels: {app: greeter}
  template:
    metadata:
      labels: {app: greeter}
      annotations:
        rollbook.io/register: "true"
    spec:
      containers:
        - name: server
          image: python:3-slim
          ports:
            - {name: grpc, containerPort: 9090}
          readinessProbe:
            tcpSocket: {port: grpc}
            periodSeconds: 2
          command: [sh, -c, 'pip install -q grpcio && exec python -c "$0"']
          args:
            - |
              import concurrent.futures, signal, socket, grpc
              hello = grpc.unary_unary_rpc_method_handler(lambda *_: socket.gethostname().encode())
              handler = grpc.method_handlers_generic_handler("demo.Greeter", {"Hello": hello})
              server = grpc.server(concurrent.futures.ThreadPoolExecutor(), [handler])
              server.add_insecure_port("[::]:9090")
              signal.signal(signal.SIGTERM, lambda *_: server.stop(5))
              server.start()
              server.wait_for_termination()
---
apiVersion: v1
kind: Pod
metadata:
  name: grpc-caller
  annotations:
    rollbook.io/xds: "true"
spec:
  containers:
    - name: client
      image: python:3-slim
      command: [sh, -c, 'pip install -q grpcio && exec python -c "$0"']
      args:
        - |
          import time, grpc
          hello = grpc.insecure_channel("xds:///greeter").unary_unary("/demo.Greeter/Hello")
          while True:
              print(hello(b"", wait_for_ready=True).decode(), flush=True)
              time.sleep(0.5)
