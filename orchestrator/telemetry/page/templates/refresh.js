// The page of a run that is under way shows the newest report. What the reader has opened or scrolled stays as it is.
const lists='.tallies,.rows,.figures,.scroll,pre';
setInterval(async()=>{
const chip=document.querySelector('.chip');
let text;
try{text=await(await fetch('/')).text()}catch{chip.textContent='no connection: the run starts or has ended';return}
const next=new DOMParser().parseFromString(text,'text/html').querySelector('main');
const open=[...document.querySelectorAll('details')].map(e=>e.open);
const places=[...document.querySelectorAll(lists)].map(e=>[e.scrollLeft,e.scrollTop]);
const main=document.querySelector('main'),box=document.getElementById('talk');
const parts=[...next.children],at=parts.findIndex(e=>e.id==='talk');
if(box&&at>=0){ // the box stays where it is, with its focus and what is selected in it
[...main.children].forEach(e=>e===box||e.remove());
box.before(...parts.slice(0,at));box.after(...parts.slice(at+1));
}else if(at>=0)return location.reload();
else main.replaceWith(next);
document.querySelectorAll('details').forEach((e,i)=>{e.open=open[i]??false});
document.querySelectorAll(lists).forEach((e,i)=>{if(places[i])[e.scrollLeft,e.scrollTop]=places[i]});
takeTitles();
},3000);
