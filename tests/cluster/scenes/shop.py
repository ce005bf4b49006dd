"""Runs in a pod: an application that shuts down gracefully.

On SIGTERM it refuses new connections and finishes pending requests. ``POST /sick`` makes its liveness probe
fail, while it goes on answering.
"""

import asyncio
import json
import os
import time

from aiohttp import web

IP = os.environ["POD_IP"]
SICK = web.AppKey("sick", set)


def say(**what):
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
    say(event="term")


app = web.Application()
app[SICK] = set()
app.add_routes([web.get("/", answer), web.post("/", answer), web.get("/live", live), web.post("/sick", sick)])
app.add_routes([web.post("/{path}", answer)])
app.on_shutdown.append(ended)
say(event="start")
web.run_app(app, port=8080, print=None, access_log=None)
say(event="end")
