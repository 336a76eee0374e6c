// The chat. Only the server's rendering of an answer is set as HTML.
import {button, byId, call, json, make, reasonOf} from '/dom.js';

let name = newName();
let exchanges = [];
let writing = null;
let answering = 0;

function newName() {
  return Date.now().toString(36) + Math.random().toString(36).slice(2, 8);
}

function labelOf(model) {
  const choice = model.match(/:(base|v(\d+))$/);
  return !choice ? 'The model' : choice[2] ? `Version ${choice[2]}` : 'Base model';
}

// The conversation up to the question of an exchange, as the model gets it.
function turnsUntil(exchange) {
  const earlier = exchanges.slice(0, exchanges.indexOf(exchange)).filter(one => one.answers[one.chosen].text);
  const turns = earlier.flatMap(one => [
    {role: 'user', content: one.question},
    {role: 'assistant', content: one.answers[one.chosen].text},
  ]);
  return [...turns, {role: 'user', content: exchange.question}];
}

function fill(view, answer) {
  const list = byId('exchanges');
  const isAtEnd = list.scrollHeight - list.scrollTop - list.clientHeight < 60;
  view.querySelector('.text').innerHTML = answer.html ?? '';
  view.querySelector('details').hidden = !answer.reasoning;
  view.querySelector('details p').textContent = answer.reasoning ?? '';
  view.querySelector('.note').textContent = answer.note ?? '';
  if (isAtEnd) list.scrollTop = list.scrollHeight;
}

function answerView(exchange, answer, place) {
  const isPair = exchange.answers.length > 1;
  const actions = make('div', 'actions');
  const reasoning = make('details', '', make('summary', '', 'Reasoning'), make('p', ''));
  const isChosen = isPair && exchange.isJudged && exchange.chosen === place;
  const view = make('article', `answer${isChosen ? ' chosen' : ''}`, make('h3', '', labelOf(answer.model)), reasoning);
  view.append(make('div', 'text'), make('p', 'note'), actions);
  if (!writing) {
    const other = exchange.answers[1 - place];
    if (isPair && answer.text && other.text && answer.text !== other.text) {
      actions.append(button('This one is better', () => judge(exchange, place, answer.text, other.text)));
    }
    actions.append(button('Correct', () => edit(view, exchange, place)));
    if (exchange === exchanges.at(-1) && place === exchange.answers.length - 1) {
      actions.append(button('Try again', () => ask(exchanges.pop().question)));
    }
  }
  fill(view, answer);
  return view;
}

function draw() {
  const views = exchanges.map(exchange => {
    exchange.views = exchange.answers.map((answer, place) => answerView(exchange, answer, place));
    const isWriting = writing && exchange === exchanges.at(-1);
    const answers = make('div', `answers${isWriting ? ' writing' : ''}`, ...exchange.views);
    return make('div', 'exchange', make('p', 'question', exchange.question), answers);
  });
  byId('exchanges').replaceChildren(...views);
  byId('send').textContent = writing ? 'Stop' : 'Send';
  byId('delete').hidden = !exchanges.length;
  for (const id of ['history', 'delete']) byId(id).disabled = Boolean(writing);
}

function edit(view, exchange, place) {
  const field = Object.assign(make('textarea', 'correction'), {value: exchange.answers[place].text, rows: 4});
  field.ariaLabel = 'The right answer';
  view.querySelector('.text').replaceChildren(field);
  const keep = button('Keep correction', () => judge(exchange, place, field.value, null), 'main');
  view.querySelector('.actions').replaceChildren(keep, button('Cancel', draw));
  field.focus();
}

async function judge(exchange, place, better, worse) {
  const answer = exchange.answers[place];
  try {
    const {html} = await json('/api/feedback', {body: {turns: turnsUntil(exchange), better, worse}});
    const what = worse === null ? 'Your correction' : 'Your choice';
    Object.assign(answer, {text: better, html, note: `${what} stays at home until you contribute it, under Club.`});
    Object.assign(exchange, {chosen: place, isJudged: true});
    document.dispatchEvent(new Event('club-changed'));
  } catch (error) {
    exchange.views[place].querySelector('.note').textContent = reasonOf(error);
    return;
  }
  await save();
  draw();
}

async function* statesOf(reply) {
  const reader = reply.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ''; ;) {
    const {value, done} = await reader.read();
    if (done) return;
    const lines = (rest + value).split('\n');
    rest = lines.pop();
    if (lines.length) yield JSON.parse(lines.at(-1));
  }
}

async function write(exchange, place) {
  const answer = exchange.answers[place];
  const body = {turns: turnsUntil(exchange), model: answer.asked};
  try {
    for await (const state of statesOf(await call('/api/answer', {body, signal: writing.signal}))) {
      fill(exchange.views[place], Object.assign(answer, state));
    }
  } catch (error) {
    answer.note = error.name === 'AbortError' ? 'You have stopped this answer.' : reasonOf(error);
  }
}

async function ask(question) {
  const models = [byId('model').value, ...byId('second').selectedIndex > 0 ? [byId('second').value] : []];
  const answers = models.map(asked => ({asked, model: asked || (answering ? `:v${answering}` : ''), text: ''}));
  const exchange = {question, answers, chosen: 0};
  exchanges.push(exchange);
  writing = new AbortController();
  draw();
  byId('exchanges').scrollTop = byId('exchanges').scrollHeight;
  await Promise.all(answers.map((_, place) => write(exchange, place)));
  await save();
  writing = null;
  draw();
}

async function save() {
  const kept = exchanges.map(({question, chosen, answers}) => ({
    question,
    chosen,
    answers: answers.map(({model, text, reasoning, note}) => ({model, text, reasoning, note})),
  }));
  try {
    await call(`/api/conversations/${name}`, {method: 'PUT', body: {exchanges: kept}});
    sessionStorage.conversation = name;
    await listConversations();
  } catch (error) {
    const last = exchanges.at(-1).answers[0];
    last.note ||= `This conversation is not saved. ${reasonOf(error)}`;
  }
}

async function listConversations() {
  const titles = await json('/api/conversations');
  const options = titles.map(([stored, title]) => new Option(title, stored, false, stored === name));
  byId('history').replaceChildren(new Option('New conversation', ''), ...options);
}

async function open(stored) {
  const found = stored && await json(`/api/conversations/${stored}`).catch(() => null);
  name = found ? stored : newName();
  exchanges = found ? found.exchanges : [];
  sessionStorage.conversation = found ? stored : '';
  draw();
  await listConversations().catch(() => {});
}

// Offers the versions that can answer now, and keeps the member's choice.
export async function offerModels(number) {
  const listed = await json('/v1/models').catch(() => null);
  const others = (listed?.data ?? []).slice(1).map(one => one.id).filter(id => !id.endsWith(`:v${number}`));
  const models = [['', number ? `Version ${number}` : 'The model'], ...others.map(id => [id, labelOf(id)])];
  const signature = JSON.stringify(models);
  if (byId('model').dataset.models === signature || (!listed && byId('model').length)) return;
  answering = number;
  byId('model').dataset.models = signature;
  const [first, second] = [byId('model').value, byId('second').value];
  byId('model').replaceChildren(...models.map(([id, label]) => new Option(label, id, false, id === first)));
  const beside = models.map(([id, label]) => new Option(`beside: ${label}`, id, false, id === second));
  byId('second').replaceChildren(new Option('Compare with …', 'none'), ...beside);
  if (!second || second === 'none') byId('second').selectedIndex = 0;
}

export function startChat() {
  byId('ask').onsubmit = event => {
    event.preventDefault();
    const question = byId('prompt').value;
    if (writing) {
      writing.abort();
    } else if (question.trim()) {
      byId('prompt').value = '';
      ask(question);
    }
  };
  byId('prompt').onkeydown = event => {
    if (event.key !== 'Enter' || event.shiftKey || event.isComposing) return;
    event.preventDefault();
    if (!writing) byId('ask').requestSubmit();
  };
  byId('history').onchange = () => open(byId('history').value);
  byId('delete').onclick = async () => {
    if (!confirm('Delete this conversation?')) return;
    await call(`/api/conversations/${name}`, {method: 'DELETE'});
    await open('');
  };
  open(sessionStorage.conversation);
}
