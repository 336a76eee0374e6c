// Makes elements, keeps what is typed, and calls the page's routes. Whatever `make` is given stays text.

export const byId = id => document.getElementById(id);

export function make(name, className, ...parts) {
  const element = document.createElement(name);
  element.className = className;
  element.append(...parts.filter(part => part || part === 0));
  return element;
}

// For what people and models write, which may run from right to left.
export const written = (name, className, ...parts) => Object.assign(make(name, className, ...parts), {dir: 'auto'});

export function button(label, onclick, className = '', ariaLabel = null) {
  const element = Object.assign(make('button', className, label), {type: 'button', onclick});
  if (ariaLabel) element.setAttribute('aria-label', ariaLabel);
  return element;
}

// The program's sentences mark commands with backticks.
export const withCode = text => text.split('`').map((part, place) => place % 2 ? make('code', '', part) : part);

// Safari ends a composition before the Enter that confirms it, and marks that Enter only by its key code.
export const isSending = event => event.key === 'Enter' && !event.shiftKey && !event.isComposing && event.keyCode !== 229;

export function copyButton(textOf, ariaLabel) {
  const element = button('Copy', async () => {
    try {
      await navigator.clipboard.writeText(textOf());
    } catch {  // other devices get the page by plain HTTP, where browsers offer only the older way
      const field = Object.assign(make('textarea', 'unseen'), {value: textOf(), readOnly: true});
      document.body.append(field);
      field.select();
      const isCopied = document.execCommand('copy');
      field.remove();
      element.focus();
      if (!isCopied) return;
    }
    element.textContent = 'Copied';
    setTimeout(() => { element.textContent = 'Copy'; }, 2000);
  }, '', ariaLabel);
  return element;
}

// What is typed and not yet sent. Each tab has its own, and it outlasts a reload.
const unstored = new Map();
export const drafts = {
  get: name => unstored.get(name) ?? sessionStorage.getItem(name),
  set(name, text) {
    drafts.drop(name);
    try {
      sessionStorage.setItem(name, text);
    } catch {  // the storage is full
      unstored.set(name, text);
    }
  },
  drop(name) {
    unstored.delete(name);
    sessionStorage.removeItem(name);
  },
};

// Not `localStorage.key`, which is a method of every storage.
export const keepKey = key => localStorage.setItem('key', key);

// The QR code has the key after a #, which a browser sends to nobody.
function takeKeyOfLink() {
  const given = new URLSearchParams(location.hash.slice(1)).get('key');
  if (!given) return false;
  keepKey(given);
  history.replaceState(null, '', '/');
  return true;
}
takeKeyOfLink();
addEventListener('hashchange', () => takeKeyOfLink() && location.reload());

let pageId = null; // Another club may get this port between two runs, and then refuses this tab.

export async function call(path, {method, body, file, signal} = {}) {
  const key = localStorage.getItem('key');
  const headers = key ? {Authorization: `Bearer ${key}`} : {};
  if (pageId) headers['X-Tessera-Page'] = pageId;
  const content = file ?? (body && JSON.stringify(body));
  const reply = await fetch(path, {method: method ?? (body ? 'POST' : 'GET'), body: content, headers, signal});
  pageId ??= reply.headers.get('X-Tessera-Page');
  if (reply.ok) return reply;
  const message = (await reply.json().catch(() => null))?.error?.message ?? 'This machine has refused that.';
  if (reply.status === 401 && key === localStorage.getItem('key')) {
    localStorage.removeItem('key');
    if (byId('key').hidden) byId('key-why').replaceChildren(...withCode(message));
    byId('key').hidden = false;
  }
  throw Object.assign(new Error(message), {status: reply.status});
}

export const json = async (path, options) => (await call(path, options)).json();

export const reasonOf = error =>
  error instanceof TypeError ? 'No connection. The club may be starting again, or its command has ended.' : error.message;
