"""Runs in a pod: an application that logs its configuration when it starts and when it receives SIGHUP.

It installs its handler only after the file /gates/handler has been created.
"""

import json
import os
import signal
import time
from pathlib import Path


def report(event):
    content = Path("/etc/rollbook/configs/app.yaml").read_text()
    os.write(1, json.dumps({"event": event, "content": content}).encode() + b"\n")


report("start")
while not Path("/gates/handler").exists():
    time.sleep(0.05)
signal.signal(signal.SIGHUP, lambda *_: report("reload"))
while True:
    signal.pause()
