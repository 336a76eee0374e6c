// The choice of the version that answers, and of a second one beside it.
import {byId, json} from '/dom.js';

let answering = 0;

export function labelOf(model) {
  const choice = model.match(/:(base|v(\d+))$/);
  return !choice ? 'The model' : choice[2] ? `Version ${choice[2]}` : 'Base model';
}

export function chosenModels() {
  const names = [byId('model').value, ...byId('second').selectedIndex > 0 ? [byId('second').value] : []];
  return names.map(asked => ({asked, model: asked || (answering ? `:v${answering}` : '')}));
}

// Offers the versions that can answer now, and keeps the member's choice.
export async function offerModels(number) {
  answering = number;
  const listed = await json('/v1/models').catch(() => null);
  const others = (listed?.data ?? []).slice(1).map(one => one.id).filter(id => !id.endsWith(`:v${number}`));
  const models = [['', number ? `Version ${number}` : 'The model'], ...others.map(id => [id, labelOf(id)])];
  const signature = JSON.stringify(models);
  if (byId('model').dataset.models === signature || (!listed && byId('model').length)) return;
  byId('model').dataset.models = signature;
  const first = byId('model').value;
  const second = byId('second').selectedIndex > 0 ? byId('second').value : null;
  byId('model').replaceChildren(...models.map(([id, label]) => new Option(label, id, false, id === first)));
  const beside = models.map(([id, label]) => new Option(`beside: ${label}`, id, false, id === second));
  byId('second').replaceChildren(new Option('Compare', 'none'), ...beside);
}
