/** A client that lets you use the agents and keys of a dist-agent cluster as if they were local. */

export type { Limit, Limits, OpenHold, ReserveOptions, TakeOptions, Units, Usage } from "./budget-requests.js";
export { Hold } from "./budget.js";
export type { Budget } from "./budget.js";
export { Client } from "./client.js";
export type { Agent, ClientOptions, Keyspace } from "./client.js";
export {
  DistAgentError,
  ExpiryIgnored,
  HoldEnded,
  LimitReached,
  NotFound,
  NotHappened,
  PreconditionFailed,
  Refused,
  ReplyLost,
  UnknownOutcome,
} from "./errors.js";
export type { CallOptions } from "./errors.js";
export type { Conditions, Expiry, OwnKey, Seen, Value } from "./requests.js";
