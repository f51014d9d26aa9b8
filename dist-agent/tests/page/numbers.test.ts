/** Tests how the page converts the answers of nodes to texts and charts. */

import assert from "node:assert/strict";
import test from "node:test";

process.env["TZ"] = "Europe/Berlin";

const numbers: any = await import(new URL("../dashboard/numbers.js", import.meta.url).href);
const values: any = await import(new URL("../dashboard/values.js", import.meta.url).href);
const { differences, localTime, pretty, python, typescript, utcTime } = values;
const { foresee, gather, quantile, recent, remember, sentence, series, short, bytes, span, without, word } = numbers;

const sample = (at: number, commands: number, errors = {}) => ({
  at,
  types: { room: { commands, queries: 0, errors, buckets: [commands, 0, 0] } },
  sync_p99_ms: null,
});

test("a chart ends with the last sample that all nodes have reported, and does not wait for a dead node", () => {
  const answer = (nodes: unknown[]) => ({ step_ms: 2000, bounds_ms: [1, 10], next: 103, nodes, missing: [] });
  const told = answer([
    { node: "n1", samples: [sample(101, 4), sample(102, 4, { overloaded: 1 }), sample(103, 4)] },
    { node: "n2", samples: [sample(101, 2), sample(102, 2)] },
    { node: "n3", samples: [sample(90, 2)] },
  ]);
  const { commands, failed, half, sync } = series(remember(numbers.NOTHING, told)) as Record<string, (number | null)[]>;
  assert.deepEqual([commands?.length, commands?.slice(-3)], [300, [null, 3, 3]]);
  assert.deepEqual([failed?.at(-1), half?.at(-1), sync?.at(-1)], [0.5 / 3, 0.5, null]);
});

test("a table weighs each request alike, however the requests are spread over the samples", () => {
  const figures = (...samples: unknown[]) =>
    recent(remember(numbers.NOTHING, { step_ms: 2000, bounds_ms: [1, 10], next: 5, nodes: [{ node: "n1", samples }] }), "room");
  assert.equal(figures(sample(1, 9, { no_leader: 9 }), sample(2, 0), sample(3, 0)).failed, 1);
  assert.equal(figures(sample(1, 9, { no_leader: 9 }), sample(2, 1)).failed, 0.9);
  assert.deepEqual([figures(sample(1, 0)).failed, figures(sample(1, 0)).commands], [null, 0]);
});

test("a shown time reads as the same time, also around changes of the clock", () => {
  const cases = [
    ["2026-01-05T14:30:00.123456+09:00", "2026-01-05 06:30:00.123456", "2026-01-05T05:30:00.123456Z"],
    ["2026-03-29T02:30:00.5", "2026-03-29 02:30:00.5", "2026-03-29T01:30:00.5Z"],
    [-1, "1970-01-01 00:59:59.999", "1969-12-31T23:59:59.999Z"],
    [{ secs_since_epoch: 10, nanos_since_epoch: 50 }, "1970-01-01 01:00:10.00000005", "1970-01-01T00:00:10.00000005Z"],
    ["2026-10-25T00:30:00Z", "2026-10-25 02:30:00", "2026-10-25T00:30:00Z"],
    ["2026-10-25T01:30:00Z", "2026-10-25 01:30:00Z", "2026-10-25T01:30:00Z"],
  ];
  for (const [stored, shown, read] of cases) assert.deepEqual([localTime(stored), utcTime(shown)], [shown, read]);
  assert.deepEqual(["2026-03-29 25:30", "2026-02-30 10:00Z", "17", ""].map((text) => utcTime(text)), ["", "", "", ""]);
});

test("latencies are computed from the buckets of a histogram", () => {
  assert.equal(quantile([1, 10], [0, 0, 0], 0.5), null);
  assert.equal(quantile([1, 10], [50, 50, 0], 0.75), 5.5);
  assert.equal(quantile([1, 10], [0, 0, 3], 0.5), 10, "the last bucket has no upper bound");
});

test("numbers are abbreviated", () => {
  assert.deepEqual([0, 0.5, 12_345, 1_200_000, null, undefined].map((value) => short(value)), ["0", "0.5", "12.3k", "1.2M", "–", "–"]);
  assert.deepEqual([7, 5_242_880, 998_579_896_320, null].map((value) => bytes(value)), ["7 B", "5.24 MB", "999 GB", "–"]);
  assert.deepEqual([900, 61_000, 3_599_000, 90_000_000].map((value) => span(value)), ["0 s", "1 min", "59 min", "1 d"]);
});

test("events become sentences, and equal events of several groups are merged into one sentence", () => {
  const elected = (group: string, time: number) => ({ id: group, time: new Date(time).toISOString(), event: "leader_elected", group, leader: "n1", before: "n3", term: 4 });
  const [last, first] = gather([elected("a", 0), elected("b", 900), elected("c", 1900), elected("d", 9000)]);
  assert.deepEqual([sentence(last), sentence(first)], ["n1 leads d", "n1 leads a and 2 more"]);
  const lost = ["n2", "n3"].map((before) => ({ time: new Date(0).toISOString(), event: "leader_lost", group: "a", before }));
  assert.equal(gather(lost).length, 2, "the sentence names the lost leader");
  assert.equal(sentence({ event: "node_joined", node: "n4", zone: "a" }), "n4 joined");
  assert.equal(sentence({ event: "moon_has_risen", node: "n1" }), "n1 has risen", "an event that this page does not know");
});

test("the page predicts the consequences of a change", () => {
  const nodes = [{ name: "n1", state: "active" }, { name: "n2", state: "dead" }, { name: "n3", state: "unreachable" }];
  const groups = [{ name: "a", replicas: ["n1", "n2", "n3"] }, { name: "b", replicas: ["n1", "n3", "n4"] }, { name: "c", replicas: ["n1"] }];
  const [held, lost] = without("n3", groups, nodes) as [unknown[], { name: string }[]];
  assert.deepEqual([held.length, lost.map(({ name }) => name)], [2, ["a"]]);
  const policy = { min_shards: 1, max_shards: 4, max_keys_per_shard: 10 };
  const shards = [{ keys: 11 }, { keys: null }];
  assert.equal(foresee(policy, shards), "1 of 2 shards will be split, and the size of 1 is unknown.");
  assert.equal(foresee({ ...policy, min_shards: 3 }, shards), "2 shards will be split into 3.");
  assert.equal(foresee({ ...policy, max_shards: 1 }, shards), "2 shards will be merged into 1.");
});

test("copied commands are safe to paste", () => {
  assert.deepEqual([word("a/b-1"), word("it's $HOME")], ["a/b-1", "'it'\\''s $HOME'"]);
  assert.equal(pretty({ "a\"1": [12345678901234567890n, "2"] }), '{\n  "a\\"1": [\n    12345678901234567890,\n    "2"\n  ]\n}');
  assert.equal(python('{"true \\"null\\"": [true, null, false, "true"]}'), '{"true \\"null\\"": [True, None, False, "true"]}');
  const wide = '[25000000000000000001, 1.234567890123456789, 1.50, 7, "25000000000000000001"]';
  assert.equal(python(wide), '[25000000000000000001, "1.234567890123456789", 1.50, 7, "25000000000000000001"]');
  assert.equal(typescript(wide), '[25000000000000000001n, "1.234567890123456789", 1.50, 7, "25000000000000000001"]');
  const open = `"${"\\a".repeat(99)}`;
  assert.equal(python(open), open, "an unterminated string must not make the regular expression slow");
});

test("differences are listed by field, and a missing field is not null", () => {
  const old = { same: { a: 2n ** 60n }, list: [1, { b: 2 }], gone: null, kind: [] };
  const now = { same: { a: 2n ** 60n }, list: [1, { b: 3 }, 4], kind: {}, constructor: 0 };
  const expected = [["list[1].b", 2, 3], ["list[2]", undefined, 4], ["gone", null, undefined], ["kind", [], {}], ["constructor", undefined, 0]];
  assert.deepEqual(differences(old, now), expected);
});
