/** A client that lets you use the agents and keys of a dist-agent cluster as if they were local. */

export type { BatchCommand, BatchResult } from "./batch.js";
export type { Limit, Limits, OpenHold, ReserveOptions, TakeOptions, Units, Usage } from "./budget-requests.js";
export { Hold } from "./budget.js";
export type { Budget } from "./budget.js";
export { Client } from "./client.js";
export type { Agent, ClientOptions, Keyspace } from "./client.js";
export {
  DistAgentError,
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
export type { CountOptions, FindOptions, Found, FoundPage, Group, GroupOptions } from "./find.js";
export type { Change, HistoryOptions, HistoryPage } from "./history.js";
export type { KeyChange } from "./key-changes.js";
export type { Listener, ListenOptions } from "./listener.js";
export { START } from "./requests.js";
export type {
  AgentAnswer,
  AgentWithDeadLetters,
  AtomicItem,
  Conditions,
  DeadLetter,
  Expiry,
  MaxAge,
  OwnKey,
  QuotaLimits,
  Received,
  Seen,
  SentLetters,
  Value,
} from "./requests.js";
export { signToken } from "./user-tokens.js";
export type { Grant } from "./user-tokens.js";
