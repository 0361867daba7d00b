// The parsers, the quoting and the escaping of text.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { test } from "node:test";
import {
  changedLists, mountRow, NEW, pastedVariables, planOf, rowsOfImage, rowsOfVm, variableRow,
} from "../public/actions/container/rows.js";
import { dependentsFirst } from "../public/actions/stop-order.js";
import { assignmentsOf } from "../public/forms/assignments.js";
import { CallFailure, parseReply } from "../public/tree/call.js";
import { createCommand, restoreCommand, verbCommand } from "../public/tree/commands.js";
import {
  parseAttributes, parseBackupName, parseEvents, parseFields, parseSize, parseTable, splitWords,
} from "../public/tree/parse.js";
import { bytes, plainText, printable, withoutOverlap } from "../public/ui/format.js";
import { portUrl } from "../public/ui/port-url.js";

const VALUES = ["plain", "", "a b", "it's", "''", '"', "$HOME `id` it's", "a\nb", "a\\nb\\", "#!*", "~", "=ls", "é"];

/**
 * The arguments that a shell passes for this line.
 * @param {string} shell
 * @param {string} line
 */
function argumentsIn(shell, line) {
  const output = execFileSync(shell, ["-c", `blixard() { printf '%s\\0' "$@"; }; ${line}`], { encoding: "utf8" });
  return output.split("\0").slice(0, -1);
}

test("shell lines pass values unchanged", () => {
  /** @type {Assignment[]} */
  const assignments = VALUES.map((value) => ["a", value]);
  for (const shell of ["dash", "bash", "zsh"]) {
    const expected = ["job", "create", ...VALUES.map((value) => `a=${value}`)];
    assert.deepEqual(argumentsIn(shell, createCommand("jobs", assignments).shell), expected);
    const { shell: line } = verbCommand("vms/1", "set", assignments, "web");
    assert.deepEqual(argumentsIn(shell, line), ["set", "web", ...expected.slice(2)]);
  }
});

test("a verb is shown as the manual's command, if that has its attributes", () => {
  const shown = [
    verbCommand("vms/1", "clone", [["name", "b"], ["snapshot", "s"], ["with-image", "yes"]], "a"),
    verbCommand("vms/1", "snapshot", [["memory", "no"]]),
    verbCommand("jobs/queues/q", "pause"),
    verbCommand("vms/1", "stop", [["wake", "yes"]], "a"),
    createCommand("ipam", [["network", "10.0.0.0/24"], ["name", "lab"]]),
  ];
  assert.deepEqual(shown.map(({ shell }) => shell), [
    "blixard clone a/s b --with-image",
    "blixard snapshot create 1",
    "blixard queue pause q",
    "blixard write vms/1/ctl 'stop wake=yes'",
    "blixard pool create lab network=10.0.0.0/24",
  ]);
});

test("a log loses its terminal's sequences", () => {
  assert.equal(plainText("\x1bc\x1b[1;32mok\x1b[0m\r\n\x1b]0;title\x07$ \x00\r\n"), "ok\n$ \\x00\n");
});

test("output that the log has already is left out", () => {
  const pairs = [["one two", "two three"], ["aabaa", "aaab"], ["abab", "ababc"], ["a", "b"], ["", "b"], ["a", ""]];
  assert.deepEqual(pairs.map(([log, live]) => withoutOverlap(log, live)), [" three", "ab", "c", "b", "b", ""]);
});

test("a value stays one attribute of one line", () => {
  for (const value of VALUES) {
    const { line } = createCommand("jobs", [["a", value], ["b", "1"]]);
    assert(!line.includes("\n"));
    assert.deepEqual(parseAttributes(line), { a: value, b: "1" });
  }
});

test("only the last column has spaces, and columns may widen", () => {
  assert.deepEqual(parseTable("id  node  command\n1   -     echo  a\n1000  alpha  b\u2028c\n"), [
    { id: "1", node: "", command: "echo  a" },
    { id: "1000", node: "alpha", command: "b\u2028c" },
  ]);
  assert.deepEqual(parseTable(""), []);
});

test("fields may be empty or repeated", () => {
  assert.deepEqual(parseFields("nodes\ncheck a b\ncheck c\n"), { nodes: "", check: "a b\nc" });
});

test("comments are not events", () => {
  const event = { seq: 7, time: "T", subject: "vms/1", event: "failed", message: "it has crashed" };
  assert.deepEqual(parseEvents("7 T vms/1 failed it has crashed\n# lost: some\n"), [event]);
});

test("sizes are binary", () => {
  assert.deepEqual(["0", "1000", "1536K", "1P"].map(parseSize).map(bytes), ["0 B", "1000 B", "1.5 MiB", "1 PiB"]);
});

test("control and bidirectional characters become visible", () => {
  assert.equal(printable("\x1b[2J\r\x9b\u202e\u2066é\t\n"), "\\x1b[2J\\x0d\\x9b\\u{202e}\\u{2066}é\t\n");
});

test("a filter's words keep their quotes", () => {
  assert.deepEqual(splitWords(` web  note='a b' it's`), ["web", "note='a b'", "it's"]);
});

test("a backup's name has its subject and time", () => {
  const expected = { kind: "volume", name: "data", time: "2027-01-02T03:04:05.678Z" };
  assert.deepEqual(parseBackupName("volume_data@20270102T030405.678Z"), expected);
});

test("a restored copy leaves attributes out", () => {
  const { line, shell } = restoreCommand({ plan: "p", backup: "web@T" }, { name: "copy", omitted: ["ip", "publish"] });
  assert.equal(line, "backup=web@T spec='ip= publish=' name=copy");
  assert.equal(shell, "blixard backup restore --plan p --backup web@T --name copy ip= publish=");
});

test("a form sends changes, and resets what is cleared", () => {
  /** @type {Field[]} */
  const fields = ["same", "vlan", "mtu", "allow"].map((name) => ({ name, help: "", control: "list" }));
  const object = { current: { same: "1", vlan: "7", mtu: "1500" }, resets: { vlan: "0" } };
  const sent = assignmentsOf(fields, { same: "1", vlan: "", mtu: "", allow: "22\n 80\n" }, object);
  assert.deepEqual(sent, [["vlan", "0"], ["allow", "22"], ["allow", "80"]]);
});

test("a list loses the spaces around its commas, and a text keeps them", () => {
  /** @type {Field[]} */
  const fields = [
    { name: "tags", help: "", control: "line", form: "LABEL,..." },
    { name: "note", help: "", control: "text", form: "TEXT" },
  ];
  const sent = assignmentsOf(fields, { tags: " dev, ci ,x", note: "a, b" }, {});
  assert.deepEqual(sent, [["tags", "dev,ci,x"], ["note", "a, b"]]);
});

test("a line of spaces is sent only if it is required", () => {
  assert.deepEqual(assignmentsOf([{ name: "note", help: "", control: "line" }], { note: " " }, {}), []);
  const sent = assignmentsOf([{ name: "url", help: "", control: "line", required: true }], { url: " " }, {});
  assert.deepEqual(sent, [["url", ""]]);
});

test("a final Enter adds no argument, and a saved empty one stays", () => {
  /** @type {Field[]} */
  const fields = [{ name: "argv", help: "", control: "text", form: "WORDS" }];
  assert.deepEqual(assignmentsOf(fields, { argv: "a\n\nb\n" }, {}), [["argv", "a\n\nb"]]);
  assert.deepEqual(assignmentsOf(fields, { argv: "\n" }, {}), []);
  assert.deepEqual(assignmentsOf(fields, { argv: "a\n" }, { current: { argv: "a\n" } }), []);
});

test("each VOLUME gets its own new volume, and no port is published unasked", () => {
  const image = { name: "", state: "", format: "", volumes: ["/a/data", "/b/Data/"], ports: ["80/tcp", "53/udp"] };
  const { mounts, ports } = rowsOfImage(image);
  ports[1].host = "5353";
  const { attributes } = planOf("a-name-that-is-long", { variables: [], mounts: [...mounts, mountRow()], ports });
  const expected = ["mount,a-name-that-is-long:/a/data", "mount,a-name-that-is-lon-2:/b/Data/", "publish,5353:53/udp"];
  assert.deepEqual(attributes.map(String), expected);
});

test("a new secret's value is in no attribute", () => {
  const variables = [variableRow({ name: "DB_KEY", source: NEW, secret: "hunter2", value: "earlier" })];
  const { attributes, secrets } = planOf("db", { variables, mounts: [], ports: [] });
  assert.deepEqual(attributes, [["secret", "DB_KEY:db-db-key"]]);
  assert.deepEqual(secrets, [{ name: "db-db-key", value: "hunter2" }]);
});

test("a VM's rows stand for its attributes, and only a changed list is sent", () => {
  const rows = rowsOfVm([["A", " 1"], ["B", "x\nC=y"]], { secret: "K:key:/k:600\nT:t", mount: "v:/v:ro" });
  const { attributes } = planOf("db", rows);
  const expected = ["env,A= 1", "env,B:=x\nC=y", "secret,K:key:/k:600", "secret,T:t", "mount,v:/v:ro"];
  assert.deepEqual(attributes.map(String), expected);
  assert.deepEqual(changedLists(attributes, attributes.slice(1, 4)), [["env", "B:=x\nC=y"], ["mount", ""]]);
});

test("pasted lines become variables", () => {
  const rows = pastedVariables("# note\r\nA=1=2\n\nb.c=\n");
  assert.deepEqual(rows.map(({ name, value }) => [name, value]), [["A", "1=2"], ["b.c", ""]]);
  assert.deepEqual(pastedVariables("NAME"), []);
});

test("only a reply with `done` is a success", () => {
  const done = { created: "vms/7", warnings: ["a b", "c"] };
  assert.deepEqual(parseReply("created vms/7\nwarning a b\nwarning c\ndone\n"), done);
  assert.throws(() => parseReply("operation 1\nfailed EIO not done\n"), new CallFailure("not done"));
  for (const text of ["", "operation 1\n", "unknown done\n"]) assert.throws(() => parseReply(text), /is unknown/);
});

test("dependents stop first, and a cycle keeps its order", () => {
  /** @param {string[]} lines each a name, and those in its after= */
  const order = (...lines) => {
    const vms = lines.map((line) => line.split(" ")).map(([name, ...after]) => ({ name, after }));
    return dependentsFirst(vms).map(({ name }) => name).join(" ");
  };
  assert.equal(order("db", "app db", "other", "web app db"), "other web app db");
  assert.equal(order("a b", "b a", "c a"), "c a b");
});

test("a published port's link leads to its node, and does not take the login along", () => {
  /** @type {[rule: string, page: string, isOwnNode: boolean, nodeAddress: string, url?: string][]} */
  const cases = [
    ["8080:80", "http://127.0.0.1", true, "", "http://vm-3.localhost:8080/"],
    ["8080:80", "http://127.0.0.1", true, "10.0.0.1!5640", "http://10.0.0.1:8080/"],
    ["8080:80", "http://10.0.0.1", true, "10.0.0.1!5640"],
    ["8080:80", "https://a.example", true, "10.0.0.1!5640", "http://a.example:8080/"],
    ["8443:443", "https://a.example", true, "10.0.0.1!5640", "https://10.0.0.1:8443/"],
    ["[::]:8080:80", "https://a.example", false, "fd00::2!5640", "http://[fd00::2]:8080/"],
    ["10.0.0.9:8080:80", "https://a.example", false, "10.0.0.2!5640", "http://10.0.0.9:8080/"],
    ["127.0.0.1:8080:80", "http://localhost", true, "10.0.0.1!5640", "http://vm-3.localhost:8080/"],
    ["127.0.0.1:8080:80", "http://localhost", false, "10.0.0.2!5640"],
    ["127.0.0.1:8080:80", "https://a.example", true, "10.0.0.1!5640"],
    ["8080:80/udp", "https://a.example", true, ""],
    ["8080-8081:80-81", "https://a.example", true, ""],
    ["2222:22", "https://a.example", true, ""],
  ];
  for (const [rule, page, isOwnNode, nodeAddress, url] of cases) {
    assert.equal(portUrl(rule, "3", { page: new URL(page), isOwnNode, nodeAddress }), url, `${rule} from ${page}`);
  }
});
