"""The operations of the HTTP API, and the encoding of values."""

import base64
import json
import time
import uuid
from collections.abc import Generator, Iterator, Mapping, Sequence
from typing import Any, Literal, Self, Unpack, cast

from sagedb_client.error import ClientError
from sagedb_client.transport import RETRY_PAUSE_SECONDS, Request, Transport
from sagedb_client.types import (
    Change,
    Command,
    CommandAnswer,
    CommandOptions,
    Compare,
    Consistency,
    Counted,
    Item,
    Op,
    Page,
    RetryOptions,
    ScanOptions,
    TxnAnswer,
    Value,
    WatchEvent,
    WriteOptions,
    Written,
)

SCAN_ALL_PAGE_KEYS = 1000


class Client:
    """A client of one cluster. It fails over between `urls`, and each of its writes takes effect once.

    `timeout` limits each call with all its attempts, in seconds. Threads can share a client.
    """

    def __init__(self, urls: Sequence[str], *, timeout: float = 10, token: str | None = None) -> None:
        self._transport = Transport(urls, timeout, token)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._transport.close()

    def get(self, key: str, *, consistency: Consistency | None = None) -> Item | None:
        """Reads a key. If a large collection changes between its pages, the error is `version_mismatch`."""
        query = {"key": key, "consistency": consistency}
        item = self._read("/kv", query)
        if not item.pop("found"):
            return None

        page = item.pop("page", None)
        while page and page["to"] < page["of"]:
            following = self._read("/kv", query | {"from": page["to"]})
            if following.get("version") != item["version"]:
                message = "the collection has changed while its pages were read"
                raise ClientError(message, "version_mismatch", "not_applied", 412, following.get("version"))
            if isinstance(item["value"], list):
                item["value"] += following["value"]
            else:
                item["value"] |= following["value"]
            page = following.get("page")
        return decode(item | {"key": key})

    def put(
        self,
        key: str,
        value: Value,
        *,
        ttl: str | None = None,
        type: Literal["document"] | None = None,
        **options: Unpack[WriteOptions],
    ) -> Written:
        """Sets the value of a key. `ttl` is a duration such as `30s`, or `keep`."""
        if isinstance(value, bytes):
            content_type, body = "application/octet-stream", value
        elif isinstance(value, str) and type != "document":
            content_type, body = "text/plain; charset=utf-8", value.encode()
        else:
            content_type, body = "application/json", to_json(value)

        query = {"key": key, "ttl": ttl, "type": type}
        request = Request("PUT", "/kv", query, {"Content-Type": content_type}, body)
        return cast(Written, self._write(request, options))

    def delete(self, key: str, **options: Unpack[WriteOptions]) -> Written:
        return cast(Written, self._write(Request("DELETE", "/kv", {"key": key}), options))

    def touch(self, key: str, ttl: str, **options: Unpack[WriteOptions]) -> Written:
        """Gives a value a new time to live, or `none`. Its version stays the same."""
        return cast(Written, self._write(Request("POST", "/kv/touch", {"key": key, "ttl": ttl}), options))

    def incr(
        self, key: str, by: int = 1, *, ttl: str | None = None, **options: Unpack[WriteOptions]
    ) -> Counted:
        """Adds to a counter, and returns the sum in `value`. `ttl` applies only to a new counter."""
        # As a string, an accidental `None` is refused. It would otherwise be left out, and add 1.
        request = Request("POST", "/kv/incr", {"key": key, "by": str(by), "ttl": ttl})
        return cast(Counted, self._write(request, options))

    def txn(
        self,
        compare: Sequence[Compare],
        then: Sequence[Op],
        otherwise: Sequence[Op] = (),
        **options: Unpack[RetryOptions],
    ) -> TxnAnswer:
        """Atomically executes `then` if all conditions in `compare` hold, and `otherwise` if not."""
        body = {"if": encode(compare), "then": encode(then), "else": encode(otherwise)}
        answer = self._post("/txn", body, options)
        answer["results"] = [decode(result) for result in answer["results"]]
        return cast(TxnAnswer, answer)

    def command(self, command: Command, **options: Unpack[CommandOptions]) -> Any:
        """Executes a Redis command, and returns its reply."""
        return self._post("/", command, options)["result"]

    def multi_exec(
        self, commands: Sequence[Command], **options: Unpack[CommandOptions]
    ) -> list[CommandAnswer]:
        """Executes Redis commands atomically, as between `MULTI` and `EXEC`."""
        return cast(list[CommandAnswer], self._post("/multi-exec", commands, options))

    def count(self, prefix: str = "") -> int:
        return int(self._read("/count", {"prefix": prefix})["count"])

    def scan(self, *, cursor: str | None = None, **options: Unpack[ScanOptions]) -> Page:
        """Lists one page: the first, or the one after `cursor`. Only a cursor of `None` marks the last."""
        page = self._read("/keys", {**options, "cursor": cursor})
        return {"items": [decode(item) for item in page["items"]], "cursor": page["cursor"]}

    def scan_all(self, **options: Unpack[ScanOptions]) -> Iterator[Item]:
        """Lists the keys of all pages."""
        options.setdefault("limit", SCAN_ALL_PAGE_KEYS)
        page = self.scan(**options)
        yield from page["items"]
        while page["cursor"] is not None:
            page = self.scan(cursor=page["cursor"], **options)
            yield from page["items"]

    def watch(self, prefix: str) -> Generator[WatchEvent, None, None]:
        """Yields a `reset` with all keys that have the prefix, and then each change.

        After that first event, the watch outlasts any outage. If the servers no longer have the changes
        that it has missed, it yields another `reset`.
        """
        since: str | None = None
        listed: dict[str, int] = {}
        has_started = False

        while True:
            try:
                for event in self._transport.events({"prefix": prefix, "since": since}):
                    # A stream begins with its position. Listing after that leaves no gap.
                    if since is None:
                        items = list(self.scan_all(prefix=prefix))
                        listed = {item["key"]: item["version"] for item in items}
                        has_started = True
                        yield {"kind": "reset", "items": items}
                    since = event.id or since
                    if event.event not in ("put", "delete", "expire"):
                        continue

                    # The list may have shown this change already.
                    item = decode(event.json())
                    if item["version"] > listed.get(item["key"], 0):
                        yield cast(Change, {"kind": event.event, "item": item})
            except ClientError as error:
                if error.code == "compacted":
                    since = None
                elif not has_started or not error.is_transient:
                    raise
            time.sleep(RETRY_PAUSE_SECONDS)

    def _read(self, path: str, query: Mapping[str, object]) -> Any:
        return self._transport.send(Request("GET", path, query))

    def _post(self, path: str, body: object, options: Mapping[str, Any]) -> Any:
        headers = {"Content-Type": "application/json"}
        return self._write(Request("POST", path, {}, headers, to_json(body)), options)

    def _write(self, request: Request, options: Mapping[str, Any]) -> Any:
        # Python doesn't check the names in `**options`, and a misspelled condition must not be ignored.
        if unknown := options.keys() - {"idempotency_key", "deduplicate", "condition"}:
            raise TypeError(f"unknown options: {', '.join(unknown)}")

        if options.get("deduplicate", True):
            given = options.get("idempotency_key")
            request.headers["Idempotency-Key"] = str(uuid.uuid4()) if given is None else given

        condition = options.get("condition")
        if condition == "absent":
            request.headers["If-None-Match"] = "*"
        elif condition == "present":
            request.headers["If-Match"] = "*"
        elif condition is not None:
            request.headers["If-Match"] = f'"{condition}"'

        return self._transport.send(request)


def to_json(value: object) -> bytes:
    return json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()


def encode(parts: Sequence[Compare | Op]) -> list[dict[str, object]]:
    """In JSON, bytes are base64."""
    encoded = [dict(part) for part in parts]
    for part in encoded:
        if isinstance(value := part.get("value"), bytes):
            part.update(type="bytes", value=base64.b64encode(value).decode())
    return encoded


def decode(item: dict[str, Any]) -> Item:
    if item.get("type") == "bytes" and "value" in item:
        item["value"] = base64.b64decode(item["value"])
    return cast(Item, item)
