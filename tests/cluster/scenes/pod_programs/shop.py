"""A pod application that shuts down gracefully.

On SIGTERM, it stops accepting connections and finishes in-flight requests. After ``POST /sick``, its liveness
probe fails but it continues to serve requests.
"""

import asyncio
import json
import os
import time

from aiohttp import web

IP = os.environ["POD_IP"]
SICK = web.AppKey("sick", set)


def log_json(**what):
    print(json.dumps({"t": time.time(), "ip": IP, **what}), flush=True)


async def answer(_):
    await asyncio.sleep(0.05)
    return web.Response(text=IP)


async def live(request):
    return web.Response(status=500 if request.app[SICK] else 200)


async def sick(request):
    request.app[SICK].add(True)
    return web.Response()


async def ended(_):
    log_json(event="term")


app = web.Application()
app[SICK] = set()
app.add_routes([web.get("/", answer), web.post("/", answer), web.get("/live", live), web.post("/sick", sick)])
app.add_routes([web.post("/{path}", answer)])
app.on_shutdown.append(ended)
log_json(event="start")
web.run_app(app, port=8080, print=None, access_log=None)
log_json(event="end")
