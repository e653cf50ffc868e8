"""The app of busy.py and broken.py, for gunicorn and uvicorn. It answers with the time of its start, after `work_s`.

With COMPUTES, that is processor time. With SLOW_MARK, the first server that gets work takes ten times as long.
A request for /break/HOW breaks its server for good.
"""

import asyncio
import os
import socket
import time
from collections.abc import Awaitable, Callable
from functools import cache
from typing import Any
from urllib.parse import parse_qsl

BODY = str(time.time()).encode()
breaks: list[str] = []


def wsgi(request: dict[str, Any], begin: Callable[[str, list[tuple[str, str]]], object]) -> list[bytes]:
    if breaks:
        fail(breaks[0], request["gunicorn.socket"])
        begin("503 Service Unavailable", [("Content-Length", "0")])
        return []
    if request["PATH_INFO"].startswith("/break/"):
        breaks.append(request["PATH_INFO"].removeprefix("/break/"))
    seconds = work_s(request["QUERY_STRING"])
    if "COMPUTES" in os.environ:
        end = time.thread_time() + seconds
        while time.thread_time() < end:
            pass
    else:
        time.sleep(seconds)
    begin("200 OK", [("Content-Length", str(len(BODY)))])
    return [BODY]


async def asgi(request: dict[str, Any], _: object, send: Callable[[dict[str, object]], Awaitable[None]]) -> None:
    await asyncio.sleep(work_s(request["query_string"].decode()))
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": BODY})


def fail(how: str, connection: socket.socket) -> None:
    if how == "hangs":
        time.sleep(3600)
    elif how == "drops":
        connection.shutdown(socket.SHUT_RDWR)


def work_s(query: str) -> float:
    seconds = float(dict(parse_qsl(query)).get("work_s", 0))
    return 10 * seconds if seconds and is_slow() else seconds


@cache
def is_slow() -> bool:
    try:
        os.mkdir(os.environ["SLOW_MARK"])
    except (KeyError, FileExistsError):
        return False
    return True
