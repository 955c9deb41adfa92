"""Sends a request to one server after the other, until one responds or the call times out."""

import math
import time
from collections.abc import Generator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Any

import httpx
from httpx_sse import EventSource, ServerSentEvent

from sagedb_client.error import ClientError, Outcome

# A call has time for this many silent servers.
SILENT_SERVERS_MAX = 3
# The server times out this much earlier than the client, so that its response arrives in time.
MARGIN_SECONDS = 0.2
SERVER_TIMEOUT_MAX_SECONDS = 60
# The pause before all servers are tried again.
RETRY_PAUSE_SECONDS = 0.2
# A live server sends a position every 2 s.
WATCH_SILENCE_MAX_SECONDS = 6
# Redis commands accept no `timeout`.
COMMAND_PATHS = ("/", "/multi-exec")


@dataclass
class Request:
    method: str
    path: str
    query: Mapping[str, Any] = field(default_factory=dict)
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes | None = None


class Transport:
    def __init__(self, urls: Sequence[str], timeout: float, token: str | None) -> None:
        if not urls or not all(url.startswith(("http://", "https://")) for url in urls):
            raise ValueError("name at least one server, each as http://host:port or https://host:port")
        self._urls = [url.rstrip("/") for url in urls]
        self._timeout = timeout
        # The index of the server that responded last.
        self._preferred = 0

        # A single shard's replica then refuses to scan, instead of returning only its own keys.
        headers = {"X-Sage-Shard": "*"}
        if token is not None:
            headers["Authorization"] = f"Bearer {token.strip()}"
        self._http = httpx.Client(headers=headers, limits=httpx.Limits(max_connections=None))

    def close(self) -> None:
        self._http.close()

    def events(self, query: Mapping[str, Any]) -> Generator[ServerSentEvent, None, None]:
        """The events of one connection, until it ends, is lost, or is silent for too long."""
        response: httpx.Response = self.send(Request("GET", "/watch", query))
        server = self._preferred
        response.request.extensions["timeout"]["read"] = WATCH_SILENCE_MAX_SECONDS
        with closing(response), suppress(httpx.RequestError):
            yield from EventSource(response).iter_sse()

        # The server may be frozen, so don't start with it again.
        if self._preferred == server:
            self._preferred = (server + 1) % len(self._urls)

    def send(self, request: Request) -> Any:
        """Returns the JSON of a result, or the response itself for a watch."""
        deadline = time.monotonic() + self._timeout
        first = server = self._preferred
        count = len(self._urls)
        is_repeatable = request.method == "GET" or "Idempotency-Key" in request.headers
        share = self._timeout / (min(count, SILENT_SERVERS_MAX) if is_repeatable else 1)

        failure: ClientError | None = None
        while True:
            try:
                result = self._attempt(self._urls[server], request, min(share, deadline - time.monotonic()))
                self._preferred = server
                return result
            except ClientError as error:
                if error.is_final:
                    raise

                # A later error says nothing about an attempt that may have been applied, and a server
                # that can't be reached says less than one that has responded.
                if failure is None or (failure.outcome != "unknown" and error.code != "unreachable"):
                    failure = error
                if not error.is_transient or (failure.outcome == "unknown" and not is_repeatable):
                    break

            server = (server + 1) % count
            if server == first:
                time.sleep(RETRY_PAUSE_SECONDS)
            # An attempt without time for its response would only make the outcome unknown.
            if deadline - time.monotonic() < 2 * MARGIN_SECONDS:
                break
        raise failure

    def _attempt(self, url: str, request: Request, seconds: float) -> Any:
        after_sending: Outcome = "not_applied" if request.method == "GET" else "unknown"
        server_seconds = min(max(seconds - MARGIN_SECONDS, seconds / 2), SERVER_TIMEOUT_MAX_SECONDS)
        query = {name: value for name, value in request.query.items() if value is not None}
        if request.path not in COMMAND_PATHS:
            query["timeout"] = f"{math.ceil(server_seconds * 1000)}ms"
        prepared = self._http.build_request(
            request.method,
            url + request.path,
            params=query,
            headers=request.headers,
            content=request.body,
            timeout=seconds,
        )

        try:
            response = self._http.send(prepared, stream=True)
            is_stream = response.headers.get("Content-Type", "").startswith("text/event-stream")
            if request.path == "/watch" and response.is_success and is_stream:
                return response
            with closing(response):
                response.read()
        except httpx.LocalProtocolError:
            raise ValueError("the token or the idempotency key is not a valid header") from None
        except (httpx.ConnectError, httpx.ConnectTimeout) as error:
            raise ClientError(f"can't reach {url}: {error}", "unreachable", "not_applied") from error
        except httpx.RequestError as error:
            raise ClientError(f"no response from {url}: {error}", "no_response", after_sending) from error

        try:
            body = response.json()
        except ValueError:
            body = None

        status = response.status_code
        match body:
            case dict() | list() if response.is_success and request.path != "/watch":
                return body
            case {"found": False}:
                return body
            case {"error": message, "code": code}:
                # The error of a Redis command has no outcome, because a script may fail after it has written.
                outcome = body.get("outcome", after_sending)
                raise ClientError(message, code, outcome, status, body.get("version"))

        # The error page of a proxy says nothing about whether a write was applied.
        message = f"{url} did not respond like a SageDB server: status {status}"
        raise ClientError(message, "invalid_response", after_sending)
