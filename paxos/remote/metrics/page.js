// Draws /status.json. Texts from the cluster only ever become text nodes, so they need no escaping.
// The plots are a few lines of SVG. A library for plots would be several times as large as the whole page.

const REFRESH_MS = 1000; // between an answer and the next question
const TIMEOUT_MS = 5000; // the node itself waits up to 2 s for a member that hangs
const NONE = "–";
const byId = (id) => document.getElementById(id);

function make(tag, attributes, ...children) {
  const isSvg = tag === "svg" || tag === "path";
  const element = isSvg ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

// Replaces only the children that differ, so that a reader can select and copy text. Hides an empty section.
function fill(id, children) {
  const element = byId(id), old = [...element.children];
  if (old.length !== children.length) element.replaceChildren(...children);
  else old.forEach((child, i) => child.isEqualNode(children[i]) || child.replaceWith(children[i]));
  element.closest("section").hidden = !children.length;
}

const number = (n) => n.toLocaleString("en", n < 100 ? { maximumSignificantDigits: 2 } : { maximumFractionDigits: 0 });
const plural = (n, word) => `${number(n)} ${word}${n === 1 ? "" : "s"}`;
const duration = (s) =>
  s < 1 ? `${number(s * 1000)} ms` : s < 120 ? `${number(s)} s` : s < 7200 ? `${number(s / 60)} min` : `${number(s / 3600)} h`;
const size = (bytes) => (bytes < 2 ** 30 ? `${number(bytes / 2 ** 20)} MiB` : `${number(bytes / 2 ** 30)} GiB`);
const left = (s) => (s <= 0 ? bold("down", "expired") : `${s < 172800 ? duration(s) : plural(Math.floor(s / 86400), "day")} left`);
const known = (value, format) => (value === null ? NONE : format(value));
const bold = (tone, text) => make("b", { class: tone }, text);
const soft = (...texts) => make("p", { class: "soft" }, ...texts.map((text) => make("span", {}, text)));
const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1);

// `columns` has a function for each heading. A column without any value is left out.
function table(rows, columns) {
  if (!rows.length) return [];
  const shown = Object.entries(columns).filter(([, cell]) => rows.some((row) => cell(row) !== NONE));
  const cells = (row) => shown.map(([heading, cell]) => make("td", { "data-heading": heading }, cell(row)));
  const head = make("tr", {}, ...shown.map(([heading]) => make("th", {}, heading)));
  return [head, ...rows.map((row) => make("tr", {}, ...cells(row)))];
}

// A point is [seconds from now, writes, latency, lag]. A value of null leaves a gap.
// The axis goes up to `least` or more, so that a trifle does not look like a peak.
function plot(title, points, column, least, format) {
  const span = Math.max(30, -(points[0]?.[0] ?? 0)), top = Math.max(0, ...points.map((point) => point[column]));
  const runs = [[]];
  for (const point of points) {
    if (point[column] === null) runs.push([]);
    else runs.at(-1).push([100 + (100 * point[0]) / span, 100 - (100 * point[column]) / Math.max(top, least)]);
  }
  const drawn = runs.filter((run) => run.length);
  const line = drawn.map((run) => `M${run.join("L")}h0`).join("");
  const area = drawn.map((run) => `M${run[0][0]},100L${run.join("L")}V100Z`).join("");
  return make("figure", {},
    make("figcaption", {}, title, make("b", {}, known(points.at(-1)?.[column] ?? null, format))),
    soft(drawn.length ? `highest: ${format(top)}` : "nothing measured at this node"),
    make("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": true },
      make("path", { class: "area", d: area }), make("path", { class: "line", d: line })),
    soft(`${duration(span)} ago`, "now"));
}

// Shows an alarm once, for all nodes that have it. The node withholds a text that can quote data.
function alarm(same) {
  const [a] = same, ids = same.map((a) => a.node_id).sort((x, y) => x - y);
  const nodes = `node${ids.length > 1 ? "s" : ""} ${ids.join(", ")}`, differ = same.some(({ text }) => text !== a.text);
  const texts = differ ? same.map((a) => `Node ${a.node_id}: ${a.text}`)
    : [sentence(a.text ?? `its text can quote your data. Read it with \`paxos status\`, or in the log of ${nodes}`)];
  return make("li", {},
    bold(a.active ? "degraded" : "soft", a.kind), ` on ${nodes}`, a.group === null ? "" : ` in the group “${a.group}”`,
    ` (${duration(Math.ceil(Math.min(...same.map((a) => a.age))))} ago)`,
    ...texts.map((text) => make("p", {}, text)), soft(a.active ? a.advice : "It is over"));
}

function headline(tone, text, summary) {
  document.querySelector("header").className = tone;
  document.title = `${text} · Paxos`;
  if (byId("health").textContent !== text) byId("health").textContent = text;
  byId("summary").textContent = summary.filter(Boolean).join(" ");
}

let last = null; // the newest facts, and their time
let leader = null, handover = "";

function draw(facts) {
  last = { node: facts.node_id, at: new Date(Date.now() - 1000 * facts.age) };
  if (leader && facts.leader && facts.leader !== leader) {
    handover = `It took over from node ${leader}, seen at ${last.at.toLocaleTimeString()}.`;
  }
  leader = facts.leader ?? leader;
  headline(facts.health, `The cluster is ${facts.health}`, [
    facts.leader ? `Node ${facts.leader} is the leader. ${handover}` : "There is no known leader.",
    facts.group_count && `The cluster has ${plural(facts.group_count, "named group")}.`,
    facts.replicas && `A new group gets ${plural(facts.replicas, "voter")}.`,
    facts.cluster_id && `The cluster has the id ${facts.cluster_id}, and it was made ${duration(facts.cluster_age)} ago.`,
    `This is the view of node ${facts.node_id}.`,
    facts.age > 2 && `These facts are ${duration(facts.age)} old.`,
  ]);
  fill("problems", facts.problems.map((p) => make("li", {}, bold(facts.health, sentence(p.text)), soft(p.advice))));
  const alike = Map.groupBy(facts.alarms, (a) => JSON.stringify([a.cause, a.group, a.active]));
  fill("alarms", [...alike.values()].map(alarm));
  fill("slow", facts.slow.map((p) => make("li", {}, sentence(p.text), soft(p.advice))));
  fill("members", table(facts.members, {
    "Node": (m) => make("b", {}, m.node_id),
    "State": (m) => (m.answers ? bold("healthy", "up") : bold("down", m.connected ? "silent" : "unreachable")),
    "Role": (m) => make("span", {},
      m.node_id === facts.leader ? make("b", {}, m.role === "voter" ? "leader" : `${m.role}, leader`) : m.role,
      m.replaces === null ? "" : `, for node ${m.replaces}`),
    "Address": (m) => m.address || NONE,
    "Zone": (m) => m.zone || NONE,
    "Data directory": (m) => m.incarnation.slice(0, 8) || "not joined yet",
    "Release": (m) => m.release ?? NONE,
    "Build": (m) => m.build ?? NONE,
    "Lag": (m) => known(m.lag, number),
    "Leads": (m) => (facts.group_count ? known(m.leads, (n) => plural(n, "group")) : NONE),
    "Free disk": (m) => known(m.disk_free, size),
    "Log write": (m) => known(m.log_write, duration),
    "Archive lag": (m) => known(m.archive_lag, duration),
    "Comparison lag": (m) => known(m.comparison_lag, duration),
    "Certificate": (m) => known(m.certificate_expires, (at) => left(at - last.at / 1000)),
  }));
  const link = (l) => (l ? `${known(l.round_trip, duration)}, ${number(Math.floor(l.queued / 1024))} KiB` : NONE);
  fill("links", table(facts.members.filter((m) => m.links?.length), {
    "From": (m) => make("b", {}, m.node_id),
    ...Object.fromEntries(facts.members.map(({ node_id }) => [`To ${node_id}`, (m) => link(m.links.find((l) => l.to === node_id))])),
  }));
  const limits = facts.members.flatMap((m) => (m.limits ?? []).map((l) => ({ ...l, node: m.node_id })));
  fill("limits", table(limits.filter((l) => 10 * l.used >= l.allowed || l.name === "database-bytes"), {
    "Limit": (l) => bold(l.near ? "degraded" : "", l.name),
    "Node": (l) => String(l.node),
    "Group": (l) => l.group || NONE,
    "Used": (l) => [l.used, l.allowed].map(l.name.endsWith("-bytes") ? size : number).join(" of "),
  }));
  fill("waiting", facts.waiting.map((text) => make("li", {}, sentence(text))));
  fill("unused", facts.unused.map((name) => make("li", {}, name)));
  fill("plots", [
    plot("Writes", facts.points, 1, 10, (n) => `${number(n)}/s`),
    plot("Mean latency", facts.points, 2, 0.001, duration),
    plot("Lag", facts.points, 3, 10, (n) => plural(n, "instance")),
  ]);
  fill("groups", table(facts.groups, {
    "Group": (g) => make("b", {}, g.name),
    "Kind": (g) => g.kind,
    "Leader": (g) => (g.here ? String(g.leader ?? "none") : "ask a voter"),
    "Voters": (g) => g.voters.join(", "),
    "Problems": (g) => (g.problems.length ? bold("degraded", g.problems.join("; ")) : NONE),
    "Changes": (g) => g.changes.join("; ") || NONE,
  }));
  const more = facts.attention - facts.groups.length;
  byId("more").textContent = more > 0 ? `And at least ${number(more)} more.` : "";
  Object.assign(document.querySelector("main"), { hidden: false, className: "" });
}

function lost(reason) {
  document.querySelector("main").className = "stale";
  headline("down", `${last ? `Node ${last.node}` : "This node"} ${reason ? "has no status" : "does not answer"}`, [
    reason && `${sentence(reason.trim())}.`,
    last && `The facts below are from ${last.at.toLocaleString()}.`,
    "The cluster may still work: open the page of another node. This page keeps asking.",
  ]);
}

async function ask() {
  const answer = await fetch("status.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
  return answer.ok ? draw(await answer.json()) : lost((await answer.text()).slice(0, 200));
}

for (;;) {
  await ask().catch((error) => {
    console.warn(error);
    lost("");
  });
  await new Promise((resolve) => setTimeout(resolve, REFRESH_MS));
}
