"""Logs every version of a service's instance list. It runs in a pod and uses only the standard library.

Each line is a JSON array of the Unix time and an object that maps pod UIDs to their health.
"""

import http.client
import json
import sys
import time


def main() -> None:
    connection = http.client.HTTPConnection("127.0.0.1", 8849, timeout=60)
    path = f"/services/{sys.argv[1]}"
    revision = ""
    while True:
        try:
            connection.request("GET", f"{path}?wait=30s&revision={revision}" if revision else path)
            answer = connection.getresponse()
            came = time.time()
            body = json.load(answer)
        except OSError, http.client.HTTPException, ValueError:
            connection.close()
            time.sleep(0.05)  # the sidecar is not ready yet
            continue
        if answer.status == 200:
            revision = body["revision"]
            print(json.dumps([came, {i["owner"]: i["healthy"] for i in body["instances"]}]), flush=True)


if __name__ == "__main__":
    main()
