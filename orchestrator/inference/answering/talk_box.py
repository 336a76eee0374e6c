"""The box of the live page in which one talks to the model. Prompts, answers and names are only ever set as text."""

from __future__ import annotations

from orchestrator.telemetry.page.markup import Markup, tag

STYLE = """
#talk .top{display:flex;justify-content:space-between;align-items:start;gap:12px}
#talk button{font:inherit;font-weight:600;border:0;border-radius:10px;cursor:pointer}
#talk-clear{background:none;color:var(--soft);font-size:12.5px!important;padding:3px 8px;white-space:nowrap}
#talk-clear:hover{background:var(--hover)}#talk:has(#talk-turns:empty) #talk-clear{visibility:hidden}
#talk-turns{display:flex;flex-direction:column;gap:12px;max-height:440px;overflow-y:auto}
#talk-turns:not(:empty){padding:4px 2px 14px}
#talk .said,#talk .answer{white-space:pre-wrap;overflow-wrap:anywhere;padding:9px 14px;border-radius:16px;
width:fit-content;max-width:min(100%,76ch)}
#talk .said{align-self:end;background:var(--loss);color:var(--card);border-bottom-right-radius:5px}
#talk .answer{background:var(--page);border-bottom-left-radius:5px}
#talk .answer:empty{display:none}#talk .writing .answer{display:block}
#talk .begun{color:var(--soft)}
#talk .writing .answer::after{content:"";display:inline-block;width:7px;height:15px;margin-left:3px;vertical-align:-2px;
border-radius:2px;background:var(--loss);animation:blink 1s steps(2,start) infinite}
@keyframes blink{to{visibility:hidden}}
#talk .route{display:flex;flex-wrap:wrap;align-items:center;gap:4px 6px;margin:7px 0 0 4px;font-size:12px;
color:var(--soft);font-variant-numeric:tabular-nums}
#talk .hop{font-weight:600;color:var(--stage);padding:1px 9px;border-radius:99px;overflow-wrap:anywhere;
background:color-mix(in srgb,var(--stage) 13%,transparent)}
#talk .hop.lost{text-decoration:line-through;opacity:.55}#talk .figures{margin-left:6px}
#talk .refusal{color:var(--bad);background:var(--badbg);padding:7px 13px;border-radius:10px;margin-top:7px;
width:fit-content;font-size:13.5px;overflow-wrap:anywhere}
#talk form{display:flex;gap:10px;align-items:end}
#talk textarea,#talk input{font:inherit;color:inherit;background:var(--card);border:1px solid var(--rule);
border-radius:10px;padding:9px 13px;min-width:0}
#talk textarea{flex:1;resize:none;field-sizing:content;max-height:160px}
#talk :is(textarea,input):focus{outline:2px solid var(--loss);outline-offset:-1px}
#talk-send{background:var(--loss);color:var(--card);padding:10px 0;width:84px;flex:none}
"""

SCRIPT = """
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
const lines=(rest+value).split('\\n\\n');rest=lines.pop();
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
"""


def talk_box() -> Markup:
    """Return the box without any turn, with its style."""
    hint = "Each answer passes one participant of every stage. They can read what you write."
    title = tag("div", tag("h2", "Talk to the model"), tag("p", hint, class_="hint"))
    form = tag(
        "form",
        tag("textarea", id="talk-prompt", rows=1, placeholder="Write something, then press Enter", aria_label="Prompt"),
        tag("input", id="talk-key", type="password", placeholder="API key", aria_label="API key", hidden=""),
        tag("button", "Send", id="talk-send"),
        id="talk-form",
    )
    top = tag("div", title, tag("button", "Start over", id="talk-clear"), class_="top")
    return tag("section", tag("style", Markup(STYLE)), top, tag("div", id="talk-turns", role="log"), form, id="talk")
