"""The client's error, and what it says about a write. The rules are those of crates/client."""

from dataclasses import dataclass
from typing import Literal, TypeAlias

Outcome: TypeAlias = Literal["not_applied", "unknown"]

# The shard's own decisions. With an idempotency key, they apply to every attempt.
FINAL_CODES = {
    "version_mismatch",
    "idempotency_key_reused",
    "key_not_found",
    "not_an_integer",
    "answer_not_kept",
    "answer_too_large",
    "command_failed",
    "reply_dropped",
}


@dataclass(eq=False)
class ClientError(Exception):
    message: str
    # The server's code, or `unreachable`, `no_response` or `invalid_response`.
    code: str
    # `not_applied` is certain: no attempt has taken effect, and none will.
    outcome: Outcome
    # The HTTP status, if a SageDB server has responded.
    status: int | None = None
    # With `version_mismatch`: the version of the key, if it has a value.
    version: int | None = None

    def __str__(self) -> str:
        return self.message

    @property
    def is_final(self) -> bool:
        return self.code in FINAL_CODES

    @property
    def is_transient(self) -> bool:
        """Whether the same request may succeed later, or at another server."""
        # 507: the shard's leader is full, whichever server forwards the request.
        status = self.status
        return not self.is_final and (status is None or status == 429 or (status >= 500 and status != 507))
