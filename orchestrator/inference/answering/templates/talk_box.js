// The chat of the live page. Prompts, answers and names are only ever set as text.
{
const [form,field,keyField,send,list]=['form','prompt','key','send','turns'].map(n=>document.getElementById('talk-'+n));
const memory='talk '+document.title;
let turns=[],writing=null;
try{turns=JSON.parse(sessionStorage.getItem(memory))??[]}catch{}
const keep=()=>{try{sessionStorage.setItem(memory,JSON.stringify(turns))}catch{}};
const make=(name,css,...parts)=>{const e=document.createElement(name);e.className=css;e.append(...parts);return e};
function routes(turn){
return turn.routes.map((route,i)=>{
const next=turn.routes[i+1],line=make('div','route');
route.forEach((name,stage)=>line.append(stage?'→':'',
make('span',`hop s${stage%8}${next&&next[stage]!==name?' lost':''}`,name)));
line.append(make('span','figures',next?'then another route':turn.figures));
return line});
}
function show(turn,reply){
const isAtEnd=list.scrollHeight-list.scrollTop-list.clientHeight<40;
const answer=make('div','answer',...turn.chat?[]:[make('span','begun',turn.prompt)],...turn.answer?[turn.answer]:[]);
reply.replaceChildren(answer,...routes(turn),...turn.error?[make('div','refusal',turn.error)]:[]);
if(isAtEnd)list.scrollTop=list.scrollHeight;
}
function add(turn){
const reply=make('div','reply');
list.append(...turn.chat?[make('div','said',turn.prompt)]:[],reply);
show(turn,reply);list.scrollTop=list.scrollHeight;
return reply;
}
async function call(path,body){
const key=keyField.value.trim(),headers=key?{Authorization:'Bearer '+key}:{};
const content=body&&{method:'POST',body:JSON.stringify(body)};
const answer=await fetch('/v1/'+path,{headers,signal:writing.signal,...content});
if(answer.ok)return answer;
if(answer.status===401)keyField.hidden=false;
throw new Error((await answer.json().catch(()=>null))?.error?.message??'The gateway does not answer.');
}
async function* events(answer){
const reader=answer.body.pipeThrough(new TextDecoderStream()).getReader();
for(let rest='';;){
const {value,done}=await reader.read();
if(done)throw new Error('The connection has ended before the answer.');
const lines=(rest+value).split('\n\n');rest=lines.pop();
for(const line of lines){if(line==='data: [DONE]')return;yield JSON.parse(line.slice(6))}
}
}
function request(turn,model){
const common={stream:true,stream_options:{include_usage:true},temperature:.7,top_p:.9};
if(turn.chat){
const said=turns.filter(one=>one===turn||one.answer).flatMap(one=>
[{role:'user',content:one.prompt},{role:'assistant',content:one.answer}]);
return call('chat/completions',{...common,messages:said.slice(0,-1)});
}
const room=model.max_model_len-new Blob([turn.prompt]).size-1;
return call('completions',{...common,prompt:turn.prompt,max_tokens:room>16?Math.min(room,256):null});
}
async function ask(prompt){
const turn={prompt,chat:true,answer:'',routes:[],figures:'',error:''};
let reply,first,origin='';
writing=new AbortController();send.textContent='Stop';turns.push(turn);
try{
const model=(await(await call('models')).json()).data[0];
turn.chat=model.chat??true;reply=add(turn);reply.classList.add('writing');
for await(const event of events(await request(turn,model))){
if(event.error)throw new Error(event.error.message);
first??=performance.now();
const choice=event.choices[0],tokens=event.usage?.completion_tokens,seconds=(performance.now()-first)/1000;
turn.answer+=choice?.text??choice?.delta?.content??'';
if(event.tessera){turn.routes.push(event.tessera.route);turn.figures=origin='commit '+event.tessera.commit}
if(choice?.finish_reason==='length')origin+=' · cut off at its limit';
if(event.usage)turn.figures=`${origin} · ${tokens} token${tokens===1?'':'s'}`+
(tokens>1&&seconds>.1?` · ${((tokens-1)/seconds).toFixed(1)} tokens/s`:'');
show(turn,reply);keep();
}
}catch(error){
if(error.name!=='AbortError')turn.error=error instanceof TypeError?'No connection: the run has ended.':error.message;
}
writing=null;send.textContent='Send';
if(turns.includes(turn)){reply??=add(turn);reply.classList.remove('writing');show(turn,reply);keep()}
}
form.addEventListener('submit',event=>{
event.preventDefault();
if(writing)return writing.abort();
if(field.value.trim()){ask(field.value);field.value=''}
});
field.addEventListener('keydown',event=>{
if(event.key!=='Enter'||event.shiftKey||event.isComposing)return;
event.preventDefault();if(!writing)form.requestSubmit();
});
document.getElementById('talk-clear').onclick=()=>{writing?.abort();turns=[];list.replaceChildren();keep();field.focus()};
turns.forEach(add);
}
