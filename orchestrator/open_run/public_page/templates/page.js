// Keeps an open tab true. A newer version of the page is merged into the shown one, so the reader's search,
// selection and scroll position survive, and nothing that the reader does can hold an update back.
const POLL_MS = 5000;
const FIGURES_S = 30; // while only the figures change, the whole page is fetched this often
const RELOAD_MS = 20000;
const ENDED = ["stopped", "finished"];
const address = location.href.split(/[?#]/)[0].replace(/index\.html$/, "");
const isServed = /^https?:/.test(address);
const byId = id => document.getElementById(id);
const codeOf = page => page.querySelector("style").textContent + page.querySelector("script").textContent;
const letters = new Intl.Collator("en", {sensitivity: "base"}); // it takes o for ø, which has no accent to remove

let clockAheadS = 0; // the server's clock counts, since the reader's may be wrong
let heardAt = versionOf(source).updated;
let shown = "";
let activeAt = Date.now();
const reader = history.state ?? {search: "", showsAll: false};

function versionOf(page) {
  const updated = +page.querySelector("[name=tessera-updated]").content;
  return {updated, state: page.getElementById("state").textContent};
}

// A lab that is killed cannot say so.
function isSilent() {
  const ageS = Date.now() / 1000 - clockAheadS - heardAt;
  return ageS > source.getElementById("state").dataset.limit && !ENDED.includes(versionOf(source).state);
}

// An element with `data-silent` claims something about the present. Without news, that text takes its place.
function withdrawClaims(page) {
  page.querySelectorAll("[data-silent]").forEach(claim => {
    if (claim.dataset.silent) claim.textContent = claim.dataset.silent;
    else claim.replaceWith(page.createComment("")); // `merge` pairs nodes by their places
  });
  page.getElementById("state").className = "state";
}

function fillInAddress(page) {
  const quoted = url => url.replace(/'/g, "%27");
  const argument = /^[\w:\/.%-]+$/.test(address) ? address : `'${quoted(address)}'`;
  page.getElementById("verify").textContent = `tessera verify ${argument}`;
  const install = page.getElementById("install");
  if (install) {
    const wheel = quoted(new URL(page.getElementById("wheel").getAttribute("href"), location.href).href);
    install.textContent = install.textContent.replace(/'tessera-train @ \S+'/g, () => `'tessera-train @ ${wheel}'`);
  }
}

// Changes a node until it equals another, and leaves alone what is equal already.
function merge(node, next) {
  if (node.nodeName !== next.nodeName) return node.replaceWith(next);
  if (node.nodeType !== Node.ELEMENT_NODE) {
    if (node.data !== next.data) node.data = next.data;
    return;
  }
  texts.delete(node); // its tooltip
  node.getAttributeNames().filter(name => !next.hasAttribute(name)).forEach(name => node.removeAttribute(name));
  for (const {name, value} of next.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  const children = [...node.childNodes];
  const wanted = [...next.childNodes];
  children.slice(wanted.length).forEach(child => child.remove());
  wanted.forEach((child, place) => (children[place] ? merge(children[place], child) : node.append(child)));
}

function show() {
  const silent = isSilent();
  const version = `${versionOf(source).updated} ${silent}`;
  if (version === shown) return;
  shown = version;
  const page = source.cloneNode(true);
  fillInAddress(page);
  if (silent) withdrawClaims(page);
  document.title = page.title;
  merge(byId("page"), page.getElementById("page"));
  takeTitles();
  filterRows();
}

function includes(text, part) {
  const places = Array.from({length: text.length - part.length + 1}, (_, place) => place);
  return places.some(place => letters.compare(text.slice(place, place + part.length), part) === 0);
}

function filterRows() {
  const find = byId("find");
  if (!find) return;
  if (find.value !== reader.search) find.value = reader.search;
  const folded = text => text.normalize("NFKD").replace(/\p{M}/gu, "").toUpperCase();
  const wanted = folded(reader.search.trim());
  const rows = [...document.querySelectorAll("#leaderboard tbody tr")];
  for (const row of rows) {
    const isAccount = folded(row.dataset.account).startsWith(wanted);
    row.hidden = !(isAccount || includes(folded(row.querySelector("bdi").textContent), wanted));
  }
  byId("leaderboard").classList.toggle("whole", reader.showsAll || wanted !== "");
  byId("no-match").hidden = rows.some(row => !row.hidden);
}

function remember(changes) {
  Object.assign(reader, changes);
  filterRows();
  history.replaceState(reader, ""); // it survives a reload
}

async function copy(button) {
  const code = button.previousSibling;
  getSelection().selectAllChildren(code);
  let copied = true;
  try {
    await navigator.clipboard.writeText(code.textContent);
  } catch {
    copied = document.execCommand("copy"); // browsers have no clipboard API on plain HTTP
  }
  button.textContent = copied ? "Copied" : "Press Ctrl+C";
  setTimeout(() => (button.textContent = "Copy"), 2000);
}

async function fetchNews() {
  const get = (url, limitMs) => fetch(url, {cache: "no-store", signal: AbortSignal.timeout(limitMs)});
  const answer = await get("now.json", 4000);
  const servedAt = Date.parse(answer.headers.get("Date")) / 1000 + +answer.headers.get("Age");
  if (servedAt) clockAheadS = Date.now() / 1000 - servedAt;
  const news = await answer.json();
  const known = versionOf(source);
  if (news.state === known.state) heardAt = Math.max(heardAt, news.updated);
  const patienceS = news.state === known.state && !ENDED.includes(news.state) ? FIGURES_S : 0;
  if (news.updated > known.updated + patienceS) {
    const page = new DOMParser().parseFromString(await (await get("index.html", 30000)).text(), "text/html");
    if (versionOf(page).updated <= known.updated) return; // a cache is behind
    if (codeOf(page) !== codeOf(source)) return location.reload(); // the lab has upgraded
    source = page;
    heardAt = Math.max(heardAt, versionOf(page).updated);
  }
}

let isFetching = false;
async function poll() {
  if (document.hidden) return;
  if (!isServed) {
    // A file can read no other file.
    const isDue = Date.now() - activeAt > RELOAD_MS && versionOf(source).state !== "finished";
    if (isDue) location.reload();
  } else if (!isFetching) {
    isFetching = true;
    await fetchNews().catch(() => {}); // `show` tells the reader once that has lasted
    isFetching = false;
  }
  show();
}

document.addEventListener("click", ({target}) => {
  if (target.matches(".copy button")) copy(target);
  if (target.id === "all") remember({showsAll: true});
});
document.addEventListener("input", ({target}) => remember({search: target.value}));
for (const kind of ["input", "pointerdown"]) document.addEventListener(kind, () => (activeAt = Date.now()));
document.addEventListener("visibilitychange", poll);
document.body.classList.add("scripted");
show();
setInterval(poll, POLL_MS);
poll();
