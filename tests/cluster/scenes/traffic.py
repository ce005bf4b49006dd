"""Runs in a pod: callers without a pause, each of which looks up an instance for each request, by ``pick`` or
``proxy``, or calls a fixed URL.

They send POST, which neither the proxy nor aiohttp's client repeats if it may have arrived, so every error is
visible. The results of all requests sent before ``since`` are logged.
"""

import asyncio
import json
import os
import time
from collections import Counter

import aiohttp

SERVICE = os.environ["SERVICE"]
WAY = os.environ["WAY"]
SIDECAR = "http://127.0.0.1:8849"
CALLERS = 4
PAUSE = 0.02


def say(**what):
    print(json.dumps({"t": time.time(), **what}), flush=True)


async def target(http):
    if WAY.startswith("http://"):
        return WAY
    if WAY == "proxy":
        return f"{SIDECAR}/proxy/{SERVICE}/"
    async with http.get(f"{SIDECAR}/services/{SERVICE}/pick") as found:
        found.raise_for_status()
        chosen = await found.json()
    return f"http://{chosen['ip']}:{chosen['port']}/"


async def works(http):
    try:
        async with http.post(await target(http)) as answer:
            return answer.status == 200
    except aiohttp.ClientError:
        return False


async def call(http, answers, began, number):
    while True:
        url = ""
        began[number] = time.time()
        try:
            url = await target(http)
            async with http.post(url) as answer:
                text = await answer.text()
        except (aiohttp.ClientError, OSError, TimeoutError) as error:
            say(failed=repr(error), url=url)
        else:
            if answer.status == 200:
                answers[text] += 1
            else:
                say(failed=f"{answer.status}: {text}", url=url)
        await asyncio.sleep(PAUSE)


async def main():
    answers, began = Counter(), {}
    # kube-proxy chooses an endpoint only when a connection is opened.
    connector = aiohttp.TCPConnector(force_close=WAY.startswith("http://"))
    async with aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(total=20)) as http:
        # The first request through the proxy is slow, because it loads the proxy's modules.
        async with aiohttp.ClientSession() as first:
            while not await works(first):
                await asyncio.sleep(0.2)
        callers = [asyncio.create_task(call(http, answers, began, n)) for n in range(CALLERS)]
        while True:
            await asyncio.wait(callers, timeout=1)
            say(answered=sum(answers.values()), by=dict(answers), since=min(began.values()))
            answers.clear()


asyncio.run(main())
