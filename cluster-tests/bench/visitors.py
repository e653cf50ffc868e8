"""Load for app_server.py. It is open-loop: a call is sent when it is due, whatever became of those before it."""

import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse
from random import Random
from threading import Event, Thread
from typing import NamedTuple

from app_server import HEARTBEAT_S
from hosting import App, Hosting
from slow_starts import stopping

# Longer than `protocol.max_memory_wait` and a start together.
GIVE_UP_S = 15
RETRY_S = 0.1


class Call(NamedTuple):
    app: str
    at_s: float = 0
    # From 0 to 1: how far along the list of entrances the call arrives.
    where: float = 0
    work_s: float = 0
    keep_mb: float = 0
    peak_mb: float = 0
    give_up_s: float = GIVE_UP_S


class Outcome(NamedTuple):
    call: Call
    took_s: float
    # A status, `timeout` or `broken`.
    failure: str | None = None
    met_a_start: bool = False

    @property
    def waited_s(self) -> float:
        """A failure counts as the longest wait, so that refusing quickly gains nothing."""
        return self.call.give_up_s if self.failure else self.took_s - self.call.work_s


def arrivals(random: Random, apps: Iterable[App], per_s: float, work_s: float, seconds: float) -> Iterator[Call]:
    """A Poisson process for each app."""
    for app in apps:
        at_s = 0.0
        while (at_s := at_s + random.expovariate(per_s)) < seconds:
            yield Call(app.name, at_s, random.random(), work_s)


def one_each(apps: Sequence[App], random: Random) -> list[Call]:
    return [Call(app.name, where=random.random()) for app in apps]


def play(hosting: Hosting, calls: Sequence[Call]) -> list[Outcome]:
    began = time.time()
    sent = []
    with ThreadPoolExecutor(len(calls)) as threads:
        for call in sorted(calls, key=lambda call: call.at_s):
            if stopping.wait(began + call.at_s - time.time()):
                break
            sent.append(threads.submit(send, hosting, call, began + call.at_s))
    return [outcome.result() for outcome in sent]


def insist(hosting: Hosting, call: Call, deadline: float) -> float | None:
    """Repeats a call until it succeeds, and returns the time of that."""
    while send(hosting, call, time.time()).failure:
        if stopping.wait(RETRY_S) or time.time() > deadline:
            return None
    return time.time()


def send(hosting: Hosting, call: Call, due: float) -> Outcome:
    path = f"/?work_s={call.work_s}&keep_mb={call.keep_mb}&peak_mb={call.peak_mb}"
    try:
        with closing(connect(hosting, call)) as client, request(client, call, path) as response:
            body = response.read()
    except (OSError, HTTPException) as error:
        return Outcome(call, time.time() - due, "timeout" if isinstance(error, TimeoutError) else "broken")
    if response.status != 200:
        return Outcome(call, time.time() - due, str(response.status))
    return Outcome(call, time.time() - due, met_a_start=float(body) > due)


class Streams:
    """Event streams, as of idle browser tabs. One that is refused or cut is not opened again."""

    def __init__(self, hosting: Hosting) -> None:
        self.hosting = hosting
        self.heard_at: dict[str, float] = {}
        self.readers: list[Thread] = []
        self.is_closed = Event()

    def open(self, call: Call) -> Event:
        """The event is set when the stream has begun or failed."""
        is_decided = Event()
        self.readers.append(Thread(target=self.read, args=(call, is_decided)))
        self.readers[-1].start()
        return is_decided

    def live(self) -> list[str]:
        """The apps that send a heartbeat from now on, which a paused one can't."""
        began = time.time()
        time.sleep(1.5 * HEARTBEAT_S)
        return [app for app, heard_at in self.heard_at.copy().items() if heard_at > began]

    def close(self) -> None:
        self.is_closed.set()
        for reader in self.readers:
            reader.join()

    def read(self, call: Call, is_decided: Event) -> None:
        with (
            suppress(OSError, HTTPException),
            closing(connect(self.hosting, call)) as client,
            request(client, call, "/stream") as response,
        ):
            while response.status == 200 and response.read1() and not self.is_closed.is_set():
                self.heard_at[call.app] = time.time()
                is_decided.set()
        is_decided.set()


def connect(hosting: Hosting, call: Call) -> HTTPConnection:
    port = hosting.entrances[int(call.where * len(hosting.entrances))]
    return HTTPConnection("127.0.0.1", port, timeout=call.give_up_s)


def request(client: HTTPConnection, call: Call, path: str) -> HTTPResponse:
    client.request("GET", path, headers={"Host": f"{call.app}.guest.localhost"})
    return client.getresponse()
