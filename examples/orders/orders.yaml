# Three instances of the `orders` service. One annotation is enough: Rollbook takes the service name from the
# app.kubernetes.io/name label, and the port from the container's only port.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders
  labels:
    app.kubernetes.io/name: orders
spec:
  replicas: 3
  selector:
    matchLabels:
      app.kubernetes.io/name: orders
  template:
    metadata:
      labels:
        app.kubernetes.io/name: orders
      annotations:
        rollbook.io/register: "true"
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: orders
          image: python:3-slim
          command: ["python", "/app/orders.py"]
          ports:
            - name: http
              containerPort: 8080
          readinessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 2
          resources:
            requests:
              cpu: 10m
              memory: 24Mi
            limits:
              memory: 64Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: app
              mountPath: /app
      volumes:
        - name: app
          configMap:
            name: orders
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: orders
  labels:
    app.kubernetes.io/name: orders
data:
  orders.py: |
    """Responds to every request with the name of its pod."""

    import http.server
    import json
    import signal
    import socket
    import threading


    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        timeout = 30  # Close idle connections after 30 seconds.

        def do_GET(self):
            body = json.dumps({"service": "orders", "pod": socket.gethostname(), "path": self.path}).encode()
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_request(self, code="-", size="-"):
            if self.path != "/healthz":
                super().log_request(code, size)


    class Server(http.server.ThreadingHTTPServer):
        request_queue_size = 128


    server = Server(("", 8080), Handler)


    def stop(signum, frame):
        # Use another thread, because shutdown() waits for the loop that this handler has interrupted.
        threading.Thread(target=server.shutdown).start()


    # PID 1 in a container ignores SIGTERM unless it installs a handler.
    signal.signal(signal.SIGTERM, stop)
    print("orders: listening on port 8080", flush=True)
    server.serve_forever(poll_interval=0.1)
    print("orders: stopped", flush=True)
