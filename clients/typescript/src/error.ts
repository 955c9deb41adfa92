// The client's error, and what it says about a write. The rules are those of crates/client.

export type Outcome = "not_applied" | "unknown";

/** The shard's own decisions. With an idempotency key, they apply to every attempt. */
const FINAL_CODES = [
  "version_mismatch",
  "idempotency_key_reused",
  "key_not_found",
  "not_an_integer",
  "answer_not_kept",
  "answer_too_large",
  "command_failed",
  "reply_dropped",
];

export class ClientError extends Error {
  override name = "ClientError";

  constructor(
    message: string,
    /** The server's code, or `unreachable`, `no_response` or `invalid_response`. */
    readonly code: string,
    /** `not_applied` is certain: no attempt has taken effect, and none will. */
    readonly outcome: Outcome,
    /** The HTTP status, if a SageDB server has responded. */
    readonly status?: number,
    /** With `version_mismatch`: the version of the key, if it has a value. */
    readonly version?: number,
  ) {
    super(message);
  }

  get isFinal(): boolean {
    return FINAL_CODES.includes(this.code);
  }

  /** Whether the same request may succeed later, or at another server. */
  get isTransient(): boolean {
    // 507: the shard's leader is full, whichever server forwards the request.
    const { status } = this;
    return !this.isFinal && (status === undefined || status === 429 || (status >= 500 && status !== 507));
  }
}
