"use strict";
const $ = (id) => document.getElementById(id);
const random = () => Math.random().toString(36).slice(2, 10);
const euros = (cents) => (cents / 100).toLocaleString("en", { style: "currency", currency: "EUR" });
const seconds = (ms) => `${(ms / 1000).toFixed(1)} s`;
const count = (number, noun) => `${number} ${noun}${number === 1 ? "" : "s"}`;
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const NO_ANSWER = "The service did not answer. Is it still running?";
// The recovery runs every five seconds by default, so it is sometimes faster than the retry, and sometimes slower.
const RETRY_AFTER_MS = 2000;
const MAX_RETRIES = 5;
const MAX_CENTS = 100_000;

// Each open page is a tenant, so visitors see only their own keys.
const tenant = `page-${random()}`;
let isLocalDemo = false;
let excerpts = {};
let lastButton = document.querySelector("[data-pay=burst]");

function create(tag, className, ...children) {
  const element = Object.assign(document.createElement(tag), { className });
  element.append(...children);
  return element;
}

// Screen readers announce each change of a status, so an equal text is left alone.
function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

// The message of an error is a sentence for the visitor.
async function get(path) {
  const response = await fetch(path).catch(() => null);
  const body = await response?.json().catch(() => null);
  if (!body) throw new Error(NO_ANSWER);
  if (!response.ok) throw new Error(`The service answered ${response.status}: ${body.detail}.`);
  return body;
}

// Repeats `update` for as long as the page is open, except while its tab is hidden.
async function poll(pauseMs, update) {
  for (;;) {
    if (!document.hidden) await update();
    await sleep(pauseMs);
  }
}

async function post(path, body, headers = {}) {
  const response = await fetch(path, { method: "POST", headers: { "x-tenant": tenant, ...headers }, body: JSON.stringify(body) });
  return { status: response.status, replayed: response.headers.has("idempotent-replayed"), body: await response.json() };
}

// The form

// Returns the account and the amount, or shows a message and returns null. The field is text, because a number field
// drops the comma of "1,99". Three digits after the separator are refused, because "1,000" has two meanings.
function readOrder() {
  const [, whole = "", fraction = ""] = $("amount").value.trim().match(/^(\d*)(?:[.,](\d{1,2}))?$/) ?? [];
  const amount_cents = Number(whole + fraction.padEnd(2, "0"));
  if (amount_cents > 0 && amount_cents <= MAX_CENTS) return { account: $("account").value, amount_cents };
  $("amount").setCustomValidity("Enter an amount from 0.01 to 1000, with at most two decimals.");
  $("amount").reportValidity();
  return null;
}
$("amount").oninput = () => $("amount").setCustomValidity("");
$("form").onsubmit = (event) => event.preventDefault();

$("refill").onclick = async () => {
  // If the service is down, `showLedger` says so.
  await post(`/demo/accounts/${$("account").value}/refill`).catch(() => {});
  await showLedger();
};

// The results of the buttons

function chips(answers) {
  const names = { 200: "withdrawn", 201: "charged", 402: "declined", 423: "locked", 503: "unavailable" };
  const tones = { 200: "good", 201: "good", 423: "warn" };
  const groups = new Map();
  for (const { status, replayed } of answers) {
    const name = `${status} ${replayed ? "replayed" : names[status] ?? "failed"}`;
    groups.set(name, { tone: replayed ? "info" : tones[status] ?? "bad", times: (groups.get(name)?.times ?? 0) + 1 });
  }
  return [...groups.keys()].sort().map((name) => {
    const { tone, times } = groups.get(name);
    return create("span", `chip ${name === "201 charged" && times > 1 ? "bad" : tone}`, `${times} × ${name}`);
  });
}

const moment = (ms, text) => create("p", "moment", create("span", "note", seconds(ms)), text);

function failure(answers) {
  const { status, body } = answers.find(({ status }) => status !== 423) ?? answers[0];
  const advice = isLocalDemo ? " To start over, press “Refill the account”." : " Choose a smaller amount or another account.";
  const hint = status === 402 ? advice : "";
  const lacksMajority = status === 503 && $("majority").classList.contains("bad");
  const reason = lacksMajority ? "Too few lock servers vote, and the service does not run this request without a lock." : `Reason: ${body.detail}.${hint}`;
  return ["warn", `The service answered ${status}.`, reason];
}

// Returns the headers of one payment. The provider lists the charges of all its copies under the label.
function paymentHeaders() {
  const label = Math.floor(Math.random() * Number.MAX_SAFE_INTEGER);
  return { "idempotency-key": `order-${random()}`, "x-provider-label": label };
}

// Judges a payment by the provider's charges, because the service may have failed to book some of them.
// `explanation` is shown if the payment was charged and booked once.
async function judge(payment, headers, answers, explanation) {
  const booked = new Set(answers.map(({ body }) => body.payment_id).filter(Boolean)).size;
  let charges;
  try {
    charges = await get(`/demo/charges/${headers["x-provider-label"]}`);
  } catch {
    if (booked === 0) return failure(answers);
    const evidence = `The service has confirmed ${count(booked, "payment")}, but the list of charges is not available.`;
    return [booked > 1 ? "bad" : "warn", "The provider’s charges are unknown.", "", evidence];
  }
  const amount = euros(payment.amount_cents);
  const total = euros(charges.reduce((sum, cents) => sum + cents, 0));
  const evidence = `The provider has ${count(charges.length, "charge")}, and the service has confirmed ${booked}.`;
  if (charges.length > 1) {
    let cause = "The copies passed the checks before the first payment was saved.";
    if (booked < charges.length) cause += " Some were charged but not booked, so the ledger lacks them.";
    return ["bad", `Charged ${charges.length} times: ${total} instead of ${amount}.`, cause, evidence];
  }
  if (booked === 0) return [...failure(answers), evidence];
  if (booked !== charges.length) return ["bad", "The service and the provider disagree.", "", evidence];
  return ["good", `Charged once: ${total}.`, explanation, evidence];
}

// Adds an entry to a list of results, and fills it while `send` runs. The previous entry stays for comparison.
async function run(button, list, title, send) {
  if (button.ariaDisabled === "true") return;
  const answers = [];
  const [responses, verdict] = [create("div", ""), create("p", "", "Waiting for the responses …")];
  const entry = create("li", "", create("p", "note", title), responses, verdict);
  list.prepend(entry);
  list.children[2]?.remove();
  const received = (...more) => {
    answers.push(...more);
    responses.replaceChildren(...chips(answers));
  };
  // A disabled button would lose the focus.
  button.ariaDisabled = "true";
  const [tone, headline, text, evidence] = await send(answers, received, responses).catch(() => ["bad", NO_ANSWER, ""]);
  button.ariaDisabled = "false";
  entry.className = tone;
  verdict.replaceChildren(create("strong", "", headline), ` ${text}`);
  if (evidence) entry.append(create("p", "", evidence));
  await showLedger();
}

// Runs an experiment that needs the account and the amount of the form.
function runWithOrder(button, list, title, send) {
  const order = readOrder();
  if (order) run(button, list, title, (...rest) => send(order, ...rest));
}

$("withdraw").onclick = () => runWithOrder($("withdraw"), $("withdrawals"), "Two withdrawals at once", async (order, answers, received) => {
  const { account, amount_cents } = order;
  const withdraw = () => post(`/demo/accounts/${account}/withdrawals`, { amount_cents }).then(received);
  await Promise.all([withdraw(), withdraw()]);
  const done = answers.filter(({ status }) => status === 200).length;
  if (done === 0) return failure(answers);
  if (!answers.some(({ status }) => status === 423)) return ["info", `${count(done, "withdrawal")}.`, "The requests did not overlap."];
  return ["good", `Withdrawn once: ${euros(amount_cents)}.`, "The first request held the lock, so the second was rejected."];
});

async function pay(kind, withoutLock, payment, answers, received) {
  const headers = paymentHeaders();
  const send = (more) => post(withoutLock ? "/demo/payments-without-lock" : "/payments", payment, { ...headers, ...more }).then(received);
  if (kind === "once") await send();
  if (kind === "burst") {
    const burst = await post("/demo/bursts", { times: 20, payment, without_lock: withoutLock, with_bodies: true }, headers);
    received(...(burst.status === 200 ? burst.body.filter(Boolean) : [burst]));
  }
  if (kind === "slow") {
    // The client loses its patience after a second, and repeats the request. It asks once more at the end.
    await Promise.all([send({ "x-provider-delay": "4000" }), sleep(1000).then(() => send())]);
    await send();
  }

  const reasons = [];
  if (answers.some(({ status }) => status === 423)) reasons.push("Copies got 423 while the first request held the lock.");
  if (answers.some(({ replayed }) => replayed)) reasons.push("Later copies got the stored response.");
  if (withoutLock) reasons.push("No copy arrived during the charge, so the bug did not show.");
  return judge(payment, headers, answers, reasons.join(" "));
}

for (const button of document.querySelectorAll("[data-pay]")) {
  button.onclick = () => {
    const withoutLock = $("without-lock").checked;
    lastButton = button;
    showPaymentCode();
    const title = `${button.textContent}, ${withoutLock ? "without" : "with"} the lock`;
    runWithOrder(button, $("payments"), title, (...rest) => pay(button.dataset.pay, withoutLock, ...rest));
  };
}

$("interrupt").onclick = () => runWithOrder($("interrupt"), $("interruptions"), "Simulated loss, for this payment only", async (payment, _answers, _received, responses) => {
  const began = performance.now();
  const headers = paymentHeaders();
  const note = (text) => responses.append(moment(performance.now() - began, text));
  let answer = await post("/payments", payment, { ...headers, "x-provider-lose-answers": "true" });
  if (answer.status !== 502) return judge(payment, headers, [answer], "");
  note("The provider’s answers are lost. The client gets 502, and the money stays reserved.");
  for (let retries = MAX_RETRIES; retries > 0; retries--) {
    await sleep(RETRY_AFTER_MS);
    answer = await post("/payments", payment, headers);
    note(`The client retries with the same key, and gets ${answer.replayed ? "the stored " : ""}${answer.status}.`);
    // The recovery holds the lock while it works on the payment.
    if (answer.status !== 423) break;
  }
  // The provider never confirms this payment, so only a lookup leads to a 201. Only the recovery can have stored one.
  const finder = answer.replayed ? "The recovery found the charge before the retry arrived" : "The retry found the charge at the provider";
  return judge(payment, headers, [answer], `${finder}, and booked it.`);
});

for (const button of document.querySelectorAll("[data-loss]")) {
  const without_quarantine = button.dataset.loss === "plain";
  const title = without_quarantine ? "Plain Redlock, without the quarantine" : "With the quarantine, which takes 4 seconds here";
  button.onclick = () => run(button, $("losses"), title, async (_answers, _received, responses) => {
    const answer = await post("/demo/data-loss", { without_quarantine });
    if (answer.status !== 200) return failure([answer]);
    const { steps, two_holders } = answer.body;
    responses.append(...steps.map(({ at_ms, text }) => moment(at_ms, text)));
    if (two_holders) return ["bad", "Two holders.", "A and B could both withdraw the same money."];
    return ["good", "One holder at a time.", "Nobody else got the lock while A held it."];
  });
}
$("try").onclick = () => runWithOrder($("try"), $("tries"), "One payment, with the lock", (...rest) => pay("once", false, ...rest));
$("without-lock").onchange = showPaymentCode;

// The code behind the buttons

function highlight(code) {
  // `split` puts the matches at the odd positions.
  return code.split(/(\/\/.*|"[^"\n]*"|\b(?:let|if|else|match|return|await|async|fn|pub)\b)/).map((part, index) => {
    const kind = index % 2 === 0 ? "" : { "/": "comment", '"': "string" }[part[0]] ?? "keyword";
    // A long expression may wrap before a method, and after a parenthesis or a part of a path.
    const pieces = part.replace(/(?=\.[a-z])|(\((?!\))|::|[\w}]\/)/g, "$1\n").split("\n");
    return create("span", kind, ...pieces.flatMap((piece, at) => (at ? [create("wbr", ""), piece] : [piece])));
  });
}

// Each line is a block, so that the rest of a wrapped line is indented further than its beginning.
function codeLine(text) {
  const line = create("span", "line", ...highlight(text), "\n");
  line.style.setProperty("--indent", `${text.search(/\S|$/) + 2}ch`);
  return line;
}

function showCode(id, title, names) {
  const figures = names.map((name) => {
    const { file, line, code } = excerpts[name];
    const lines = create("pre", "", ...code.split("\n").map(codeLine));
    return create("figure", "", create("figcaption", "", `${file}, line ${line}`), lines);
  });
  $(id).replaceChildren(create("summary", "", title), ...figures);
}

function showPaymentCode() {
  if ($("without-lock").checked) return showCode("pay-code", "The code without the lock", ["without_lock"]);
  const names = { once: ["pay_route", "charge"], burst: ["pay_route", "handle_once"], slow: ["pay_route", "pay"] };
  showCode("pay-code", `The code behind “${lastButton.textContent}”`, names[lastButton.dataset.pay]);
}

// The ledger, the locks and the log

async function readLedger(name) {
  const [account, entries] = await Promise.all([get(`/accounts/${name}`), get(`/accounts/${name}/ledger`)]);
  // The duplicates are read after the entries, so that they cover each entry.
  const duplicates = isLocalDemo ? await get(`/demo/accounts/${name}/duplicates`) : [];
  const bookings = `${count(account.charges, "charge")} and ${count(account.withdrawals, "withdrawal")}`;
  const rows = entries.map(({ payment_id, amount_cents }) => {
    const isDuplicate = duplicates.includes(payment_id);
    let text = amount_cents > 0 ? "refill" : "withdrawal";
    if (payment_id) text = `${isDuplicate ? "duplicate" : "payment"} …${payment_id.slice(-6)}`;
    return create("tr", isDuplicate ? "bad" : "", create("td", "", text), create("td", "", euros(amount_cents)));
  });
  const balance = `${name} has ${euros(account.balance_cents)} after ${bookings}.`;
  return { balance, rows: rows.length ? rows : [noteRow("No entries yet.")] };
}

const noteRow = (text) => create("tr", "note", create("td", "", text));
let ledgerReads = 0;

async function showLedger() {
  const number = ++ledgerReads;
  const unknown = (error) => ({ balance: error.message, rows: [noteRow("Unknown.")] });
  const { balance, rows } = await readLedger($("account").value).catch(unknown);
  // A later read has newer values, or those of another account.
  if (number !== ledgerReads) return;
  setText($("balance"), balance);
  // Equal rows are left alone, so that selected text stays selected.
  const text = rows.map((row) => row.textContent).join("");
  if (text !== $("ledger").textContent) $("ledger").replaceChildren(...rows);
}
$("account").onchange = showLedger;

function showLocks({ locks, others }) {
  const items = locks.map((lock) => create("li", "held warn",
    create("b", "", lock.key),
    create("div", "", `${euros(lock.amount_cents)} from ${lock.account}`),
    create("div", "", `held for ${seconds(lock.held_ms)}`),
    create("div", "", `expires in ${seconds(lock.remaining_ms)} unless renewed`),
    create("div", "", `fencing token ${lock.fence}`)));
  if (others) items.push(create("li", "note", `Locks of other clients: ${others}`));
  $("locks").replaceChildren(...(items.length ? items : [create("li", "note", "None.")]));
}

// The result of a request replaces the line about its arrival.
function showRequest({ number, key, status, outcome, took_ms }) {
  const line = create("li", outcome ? "" : "running", `${key}: ${outcome ? `${status} ${outcome}, ${took_ms} ms` : "running"}`);
  line.id = `request-${number}`;
  if ($(line.id)) $(line.id).replaceWith(line); else $("requests").prepend(line);
  $("requests").children[25]?.remove();
}

let events;

// The page misses the results that are sent while it doesn't listen, so these lines would never change.
function removeRunningRequests() {
  for (const line of $("requests").querySelectorAll(".running")) line.remove();
}

// A browser opens at most six connections to a service, for all its tabs together. So a hidden tab doesn't listen.
function listen() {
  events?.close();
  removeRunningRequests();
  if (document.hidden) return;
  events = new EventSource(`/events?tenant=${tenant}`);
  events.addEventListener("request", (event) => showRequest(JSON.parse(event.data)));
  events.addEventListener("locks", (event) => showLocks(JSON.parse(event.data)));
  events.addEventListener("error", ({ target }) => {
    removeRunningRequests();
    $("locks").replaceChildren(create("li", "note", "Unknown, because the page is not connected to the service."));
    // The browser reconnects after a lost connection, but not after a response such as 503.
    if (target.readyState === EventSource.CLOSED) setTimeout(listen, 5000);
  });
}

// The lock servers

function showServers({ majority, explanation, servers }, own) {
  Object.assign($("majority"), { hidden: false, className: `verdict ${majority ? "good" : "bad"}` });
  setText($("majority"), explanation);
  servers.forEach(({ state, summary }, index) => {
    // A tile is kept, so that its button keeps the focus.
    const tile = $("servers").children[index]
      ?? $("servers").appendChild(create("li", "", create("b", "", `Redis ${index + 1}`), create("span", ""), create("button", "")));
    const [, text, button] = tile.children;
    tile.className = { votes: "good", quarantined: "warn" }[state] ?? "bad";
    setText(text, summary);
    const action = state === "unreachable" ? "Start" : "Stop";
    button.hidden = !own;
    setText(button, `${action} Redis ${index + 1}`);
    const path = `/demo/servers/${index}/${action.toLowerCase()}`;
    // If the service is down, `updateServers` says so.
    button.onclick = () => fetch(path, { method: "POST" }).catch(() => {});
  });
}

async function updateServers(own) {
  try {
    showServers(await get("/demo/servers"), own);
  } catch (error) {
    $("servers").replaceChildren();
    Object.assign($("majority"), { hidden: false, className: "verdict bad" });
    setText($("majority"), error.message);
  }
}

async function start() {
  const [{ accounts, database, locks, local_demo }, code] = await Promise.all([get("/demo"), get("/demo/code")]);
  excerpts = code;
  isLocalDemo = local_demo;
  const places = { memory: "in memory, because this instance runs without Redis", servers: "on Redis", own: "on Redis servers that the demo started" };
  $("about").textContent = `Payments are stored in ${database}, and locks are kept ${places[locks]}.`;
  $("account").replaceChildren(...accounts.map((name) => create("option", "", name)));
  showCode("withdraw-code", "The code behind this button", ["account_lock"]);
  showCode("locked-code", "The real handler of withdrawals", ["locked_argument"]);
  showPaymentCode();
  showCode("interrupt-code", "The code that finds the charge", ["charge", "recover"]);
  showCode("loss-code", "The code behind these buttons", ["data_loss"]);
  showCode("servers-code", "The code that connects to the servers", ["servers"]);
  $("servers-code").hidden = locks !== "own";
  $("try-buttons").hidden = locks === "memory";
  $("servers-hint").append(...{
    memory: ["If Redis is installed, this command adds three servers that you can stop and start: ", create("code", "", "cargo run -p payments ", create("span", "unbroken", "-- --with-redis 3"))],
    servers: ["A lock needs the votes of a majority of the servers. Stop one of your servers, and try a payment."],
    own: ["A lock needs the votes of a majority of the servers. Stop one server, then two, and try a payment each time. A stopped server loses its data."],
  }[locks]);
  for (const button of document.querySelectorAll("[data-pay]")) button.disabled = false;
  for (const note of document.querySelectorAll(".not-local")) note.hidden = local_demo;
  for (const control of document.querySelectorAll("#withdraw, #without-lock, #interrupt, [data-loss]")) control.disabled = !local_demo;
  $("refill").hidden = !local_demo;
  listen();
  document.addEventListener("visibilitychange", listen);
  if (locks !== "memory") poll(500, () => updateServers(locks === "own"));
  // The recovery, another tab or a request from before a reload can book a payment at any time.
  poll(1000, showLedger);
}
start().catch(() => setText($("about"), NO_ANSWER));
