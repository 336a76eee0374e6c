// Takes the key with which this browser gets in. Any site can link here with one, so it is checked before it is stored.
import {byId, call, holdCallsUntil, keepKey, reasonOf, storedKey, withCode} from '/dom.js';

const NO_KEY = 'This is no key. A key begins with tsk- and has only letters and digits.';
const OTHER_KEY = 'The link has another key than this browser. With it, the chats of your present key are no longer shown.';
let isLocked = false;

function ask(why, key = '') {
  byId('key-why').replaceChildren(...withCode(why));
  byId('key-text').value = key;
  byId('key').hidden = false;
}

// Returns why a key does not work, or an empty text.
async function problemOf(key) {
  if (!/^tsk-\w+$/.test(key)) return NO_KEY;  // a browser refuses to send a header with other characters
  return call('/api/club', {key}).then(() => '', reasonOf);
}

// The QR code has the key after a #, which a browser sends to nobody. Returns whether it was stored.
async function takeKeyOfLink() {
  const key = new URLSearchParams(location.hash.slice(1)).get('key');
  if (!key) return false;
  history.replaceState(null, '', '/');
  if (key === storedKey()) return false;
  const problem = await problemOf(key);
  if (problem) {
    ask(`The link's key was not taken. ${problem}`);
    return false;
  }
  if (storedKey() && !await problemOf(storedKey())) {
    ask(OTHER_KEY, key);
    return false;
  }
  keepKey(key);
  return true;
}

// Asks for a key for as long as the machine refuses this browser. Without a refusal, the text is empty.
export function showRefusal(refusal) {
  if (refusal && byId('key').hidden) ask(refusal);
  if (!refusal && isLocked) byId('key').hidden = true;
  isLocked = Boolean(refusal);
  byId('key-cancel').hidden = isLocked;
}

byId('key').onsubmit = async event => {
  event.preventDefault();
  const key = byId('key-text').value.trim();
  const problem = await problemOf(key);
  if (problem) return ask(problem, key);
  keepKey(key);
  location.reload();
};
byId('key-cancel').onclick = () => { byId('key').hidden = true; };
holdCallsUntil(takeKeyOfLink());
addEventListener('hashchange', async () => await takeKeyOfLink() && location.reload());
