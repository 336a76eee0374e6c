// The choice of the version that answers, and of a second one beside it.
import {byId, poll} from '/dom.js';

let listed = [];  // stays while the gateway is away, so that the member's choice does, too
let listing = null;  // browsers allow six connections to a host, so a silent gateway gets only one

export function labelOf(model) {
  const choice = model.match(/:(base|v(\d+))$/);
  return !choice ? 'The model' : choice[2] ? `Version ${choice[2]}` : 'Base model';
}

// An empty name means the version that answers when the question's turn comes.
export function chosenModels() {
  const names = [byId('model').value, ...byId('second').selectedIndex > 0 ? [byId('second').value] : []];
  return names.map(asked => ({asked}));
}

// Offers the versions that the stages hold, and keeps the member's choice.
export async function offerModels(answering) {
  listing ??= poll('/v1/models').then(reply => { listed = reply.data; }, () => {}).finally(() => { listing = null; });
  await listing;
  const others = listed.slice(1).map(one => one.id).filter(id => !id.endsWith(`:v${answering}`));
  const models = [['', answering ? `Version ${answering}` : 'The model'], ...others.map(id => [id, labelOf(id)])];
  const signature = JSON.stringify(models);
  if (byId('model').dataset.models === signature) return;
  byId('model').dataset.models = signature;
  const first = byId('model').value;
  let second = byId('second').selectedIndex > 0 ? byId('second').value : null;
  if (second === '' && first && !others.includes(first)) second = null;  // it would be compared with itself
  byId('model').replaceChildren(...models.map(([id, label]) => new Option(label, id, false, id === first)));
  const beside = models.map(([id, label]) => new Option(`beside: ${label}`, id, false, id === second));
  byId('second').replaceChildren(new Option('Compare', 'none'), ...beside);
}
