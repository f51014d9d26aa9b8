/** Tests the retry policy in virtual time. */

import assert from "node:assert/strict";
import { test } from "node:test";

import { Call } from "../src/core.js";

test("a short last attempt hides no earlier error", () => {
  const notReady = { status: 503, body: new TextEncoder().encode('{"error":"not_ready","message":"it starts"}') };
  const end = (changes: boolean, firstEnds: number) => {
    const call = new Call({ nodes: 2, first: 0, deadline: 1000, changes });
    call.begin(0);
    assert.ok("send" in call.after(firstEnds, notReady));
    const step = call.after(1000, { reason: "the attempt timed out", wasSent: true });
    return "problem" in step ? [step.problem.kind, step.problem.code] : step;
  };
  assert.deepEqual(end(false, 900), ["not happened", "not_ready"]);
  assert.deepEqual(end(false, 100), ["not happened", "connection_lost"]);
  assert.deepEqual(end(true, 900), ["unknown", "unknown_outcome"]);
});
