// Makes elements, and calls the page's routes. Whatever `make` is given stays text.

export const byId = id => document.getElementById(id);

export function make(name, className, ...parts) {
  const element = document.createElement(name);
  element.className = className;
  element.append(...parts.filter(part => part || part === 0));
  return element;
}

export function button(label, onclick, className = '') {
  return Object.assign(make('button', className, label), {type: 'button', onclick});
}

// Not `localStorage.key`, which is a method of every storage.
export const keepKey = key => localStorage.setItem('key', key);

// The QR code has the key after a #, which a browser sends to nobody.
const given = new URLSearchParams(location.hash.slice(1)).get('key');
if (given) {
  keepKey(given);
  history.replaceState(null, '', '/');
}

export async function call(path, {method, body, signal} = {}) {
  const key = localStorage.getItem('key');
  const headers = key ? {Authorization: `Bearer ${key}`} : {};
  const content = body && JSON.stringify(body);
  const reply = await fetch(path, {method: method ?? (body ? 'POST' : 'GET'), body: content, headers, signal});
  if (reply.ok) return reply;
  const message = (await reply.json().catch(() => null))?.error?.message ?? 'This machine has refused that.';
  if (reply.status === 401) {
    localStorage.removeItem('key');
    byId('key').hidden = false;
    byId('key-why').textContent = message;
  }
  throw new Error(message);
}

export const json = async (path, options) => (await call(path, options)).json();

export const reasonOf = error =>
  error instanceof TypeError ? 'No connection. The club may be starting again, or its command has ended.' : error.message;
