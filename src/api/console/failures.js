// @ts-check
"use strict";

// What a failed request means. Every view decides by this, and not by a status.

/**
 * - `unreachable`: no coordinator has answered, or a proxy has in its place.
 * - `unavailable`: the cluster can't serve the request now, and has not executed it.
 * - `busy`: this coordinator has too many requests, and has not executed this one.
 * - `unknown`: the cluster can't tell whether it has executed the request.
 * - `unauthorized`: the user must sign in.
 * - `forbidden`: the user lacks a right, so trying again is useless.
 * - `refused`: the request itself is at fault.
 *
 * @typedef {"unreachable" | "unavailable" | "busy" | "unknown" | "unauthorized" | "forbidden" | "refused"} FailureKind
 */

/** @type {Record<number, FailureKind>} */
const FAILURE_KINDS = {
  401: "unauthorized",
  403: "forbidden",
  429: "unauthorized",
  503: "unavailable",
  504: "unknown",
};

/** A proxy that has no server, waits too long for one, or limits the rate of requests. */
const TRANSIENT_AT_PROXY = [404, 408, 429];

class RequestError extends Error {
  /**
   * @param {FailureKind} kind
   * @param {string} message
   * @param {string} [code] The server's name for the error.
   */
  constructor(kind, message, code) {
    super(message);
    this.kind = kind;
    this.code = code;
  }

  /**
   * The error for a request without a complete response.
   *
   * @param {"timeout"} [code]
   */
  static silence(code) {
    return new RequestError("unreachable", "the coordinator does not respond", code);
  }

  /**
   * The error in a response. Each error of SageDB has a code, so any other comes from a proxy.
   *
   * @param {Response} response
   * @returns {Promise<RequestError>}
   */
  static async of(response) {
    const body = await response.json().catch(() => null);
    if (typeof body?.code === "string" && typeof body.error === "string") {
      const kind = body.code === "overloaded" ? "busy" : FAILURE_KINDS[response.status];
      return new RequestError(kind ?? "refused", body.error, body.code);
    }

    const message = `a proxy has answered with the status ${response.status}, instead of the coordinator`;
    const isTransient = response.status >= 500 || TRANSIENT_AT_PROXY.includes(response.status);
    return new RequestError(isTransient ? "unreachable" : "refused", message);
  }

  /** Whether a write may have taken effect. */
  get isInDoubt() {
    return this.kind === "unreachable" || this.kind === "unknown";
  }

  /** Whether the same request may succeed later. */
  get isTransient() {
    return this.isInDoubt || this.kind === "unavailable" || this.kind === "busy";
  }
}
