"""A pod application that sends continuous traffic through ``pick``, ``proxy``, or a fixed URL.

It uses POST so that retries cannot hide errors: neither the proxy nor aiohttp retries a POST that may have
been delivered. Each report includes a ``since`` timestamp, and every request sent before that time has been
accounted for.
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


def log_json(**what):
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
            log_json(failed=repr(error), url=url)
        else:
            if answer.status == 200:
                answers[text] += 1
            else:
                log_json(failed=f"{answer.status}: {text}", url=url)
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
            log_json(answered=sum(answers.values()), by=dict(answers), since=min(began.values()))
            answers.clear()


asyncio.run(main())
