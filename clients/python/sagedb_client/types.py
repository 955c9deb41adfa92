"""Arguments and results. Their fields are those of the HTTP API; see docs/api.md."""

from collections.abc import Sequence
from typing import Any, Literal, NotRequired, Required, TypeAlias, TypedDict

# A `str` is stored as text, `bytes` as bytes, and anything else as JSON.
Value: TypeAlias = Any
Command: TypeAlias = Sequence[str | int | float]
Consistency: TypeAlias = Literal["linearizable", "stale"]
ValueType: TypeAlias = Literal["bytes", "hash", "list", "set", "zset", "stream", "document"]


class Written(TypedDict):
    version: int
    ts: int
    expires: NotRequired[int]
    # After `delete`: whether the key had a value.
    existed: NotRequired[bool]


class Counted(Written):
    value: int


class Item(TypedDict):
    key: str
    # Missing with `keys_only`, and in some events of a watch.
    value: NotRequired[Value]
    type: NotRequired[ValueType]
    version: int
    ts: int
    expires: NotRequired[int]
    # Set if `value` is only the first page of a large collection. `get` reads all pages.
    page: NotRequired[dict[Literal["from", "to", "of"], int]]


class RetryOptions(TypedDict, total=False):
    # Identifies the write across calls and processes. By default each call has a random one.
    idempotency_key: str


class WriteOptions(RetryOptions, total=False):
    # The key must have this version, no value, or any value. Otherwise: `version_mismatch`.
    condition: int | Literal["absent", "present"]


class CommandOptions(RetryOptions, total=False):
    # With `False`, there is no idempotency key, and no retry after an unknown outcome.
    deduplicate: bool


class ScanOptions(TypedDict, total=False):
    prefix: str
    start: str
    end: str
    # The maximum number of keys in one page.
    limit: int
    reverse: bool
    keys_only: bool
    consistency: Consistency


class Page(TypedDict):
    items: list[Item]
    cursor: str | None


class Compare(TypedDict, total=False):
    """A condition of a transaction: `key`, and exactly one other field."""

    key: Required[str]
    version: int
    exists: bool
    value: Value
    min: int
    max: int


class Op(TypedDict, total=False):
    op: Required[Literal["get", "put", "delete", "incr", "touch"]]
    key: Required[str]
    value: Value
    type: ValueType
    by: int
    ttl: str


class OpAnswer(TypedDict, total=False):
    status: Required[int]
    found: bool
    value: Value
    type: ValueType
    # `reply_dropped` after a retry, if the value of a `get` was too large for the shard to remember.
    code: str
    error: str
    version: int
    ts: int
    expires: int
    existed: bool


class TxnAnswer(TypedDict):
    succeeded: bool
    results: list[OpAnswer]
    version: int


class CommandAnswer(TypedDict, total=False):
    result: Any
    error: str


class Reset(TypedDict):
    kind: Literal["reset"]
    items: list[Item]


class Change(TypedDict):
    kind: Literal["put", "delete", "expire"]
    item: Item


WatchEvent: TypeAlias = Reset | Change
