# A client of `orders`. It requests a sidecar for lookups, but does not register as a service itself.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: caller
  labels:
    app.kubernetes.io/name: caller
spec:
  replicas: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: caller
  template:
    metadata:
      labels:
        app.kubernetes.io/name: caller
      annotations:
        rollbook.io/inject: "true"
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: caller
          image: python:3-slim
          command: ["python", "/app/caller.py"]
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
            - name: app
              mountPath: /usr/local/bin/curl
              subPath: curl
      volumes:
        - name: app
          configMap:
            name: caller
            defaultMode: 0555
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: caller
  labels:
    app.kubernetes.io/name: caller
data:
  caller.py: |
    """Calls orders ten times per second, without retries, at addresses that it looks up on localhost.

    GET /stats shows how many of those calls succeeded and failed. GET / makes one more call and returns its result.
    """

    import http.client
    import http.server
    import json
    import random
    import signal
    import threading
    import time
    import urllib.request

    ORDERS = "http://localhost:8849/services/orders?healthy=true"
    stats = {"succeeded": 0, "failed": 0}


    def call_orders():
        with urllib.request.urlopen(ORDERS, timeout=5) as answer:
            instances = json.load(answer)["instances"]
        if not instances:
            raise LookupError("orders has no healthy instance")
        chosen = random.choice(instances)
        with urllib.request.urlopen(f"http://{chosen['ip']}:{chosen['port']}/", timeout=5) as answer:
            return json.load(answer)


    def call_continuously():
        while True:
            try:
                call_orders()
                stats["succeeded"] += 1
            except (OSError, LookupError, ValueError, http.client.HTTPException) as error:
                if stats["succeeded"]:  # Before the first success, orders may still be starting.
                    stats["failed"] += 1
                    print(f"caller: request failed: {error}", flush=True)
            time.sleep(0.1)


    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        timeout = 30  # Close idle connections after 30 seconds.

        def do_GET(self):
            if self.path == "/healthz":
                self.answer(200, {"status": "ok"})
                return
            if self.path == "/stats":
                self.answer(200, stats)
                return
            try:
                self.answer(200, call_orders())
            except (OSError, LookupError) as error:
                self.answer(502, {"error": str(error)})

        def answer(self, status, content):
            body = json.dumps(content).encode() + b"\n"
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_request(self, code="-", size="-"):
            if self.path != "/healthz":
                super().log_request(code, size)


    server = http.server.ThreadingHTTPServer(("", 8080), Handler)
    signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
    print("caller: listening on port 8080", flush=True)
    threading.Thread(target=call_continuously, daemon=True).start()
    server.serve_forever(poll_interval=0.1)
    print("caller: stopped", flush=True)
  # The image does not include curl, so this script provides a minimal substitute: curl [-i] URL...
  curl: |
    #!/usr/local/bin/python3
    import sys
    import urllib.error
    import urllib.request

    for url in [argument for argument in sys.argv[1:] if not argument.startswith("-")]:
        try:
            answer = urllib.request.urlopen(url if "://" in url else f"http://{url}", timeout=10)
        except urllib.error.HTTPError as error:
            answer = error
        except OSError as error:
            sys.exit(f"curl: {url}: {error}")
        if "-i" in sys.argv[1:]:
            print(answer.status, answer.reason)
            print(answer.headers)
        print(answer.read().decode())
