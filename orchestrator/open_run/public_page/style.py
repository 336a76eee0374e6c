"""The look of the public page, on top of that of the report."""

from __future__ import annotations

_HERO = """
.hero{color:#f3f6fc;background:radial-gradient(900px 380px at 88% -10%,#6a3fc088,transparent),
radial-gradient(800px 420px at 0 120%,#0f948877,transparent),#101a36;padding-bottom:44px}
.hero>div{max-width:1240px;margin:0 auto;padding:24px 24px 22px}
.top{display:flex;flex-wrap:wrap;align-items:center;gap:6px 12px;font-size:14px}
.top svg{width:26px;margin:0}.top rect{fill:var(--stage)}
#updated{margin-left:auto;color:#b4c0da;font-size:13px}
.state{font-size:12.5px;font-weight:600;padding:2px 11px;border-radius:99px;background:#ffffff22;color:#ffd98a}
.state:is(.training,.finished){color:#7df0a8}.state::before{content:"● "}
#reason{color:#ffd98a;font-size:14px;margin:10px 0 0}#reason:empty{display:none}
.lead{display:flex;flex-wrap:wrap;align-items:center;justify-content:space-between;gap:16px;margin:30px 0 24px}
.lead h1{font-size:clamp(34px,6vw,56px);letter-spacing:-.03em;line-height:1.05;overflow-wrap:anywhere}
.lead p{font-size:clamp(16px,2vw,20px);color:#cfd8ec;margin:8px 0 0}
.action{background:#fff;color:#101a36;font-weight:650;padding:12px 22px;border-radius:10px;text-decoration:none}
.done{display:flex;flex-wrap:wrap;justify-content:space-between;gap:8px 16px;color:#b4c0da;font-size:14px}
.done b{color:#fff;margin-right:6px}.done progress{height:10px;border-radius:5px;background:#ffffff24}
.done progress::-webkit-progress-bar{background:none}
.done progress::-webkit-progress-value{background:linear-gradient(90deg,#35c2b4,#6ea3ff,#b98bf2);border-radius:5px}
.done progress::-moz-progress-bar{background:linear-gradient(90deg,#35c2b4,#6ea3ff,#b98bf2)}
.figures-now{display:grid;grid-template-columns:repeat(5,1fr);gap:14px;margin-top:22px;color:#b4c0da;font-size:13.5px}
.figures-now b{display:block;color:#fff;font-size:clamp(22px,3.4vw,36px);line-height:1.15;letter-spacing:-.02em}
"""

_SECTIONS = """
main{padding-top:0;margin-top:-40px}h2{font-size:18px}h3{font-size:13.5px;margin:16px 0 6px}a{color:var(--loss)}
.stages{display:grid;grid-template-columns:repeat(auto-fit,minmax(132px,1fr));gap:10px}
.stage{border-radius:9px;background:var(--page);border-top:3px solid var(--stage);padding:9px 11px;display:flex;
flex-direction:column}
.stage h3{margin:0}.layers{min-height:3em}.chart .dot{stroke:none;r:2.4px}
.stage p{margin:0;color:var(--soft);font-size:12px}
.stage.reserved{background:repeating-linear-gradient(135deg,var(--page) 0 7px,var(--card) 7px 14px)}
em{font:600 10.5px/1.7 system-ui,sans-serif;padding:0 7px;border-radius:9px;color:var(--note);background:var(--notebg)}
.mosaic{display:flex;flex-wrap:wrap;align-content:flex-start;gap:3px;margin:8px 0;flex:1;min-height:13px}
.mosaic i{width:13px;height:13px;border-radius:3px;background:var(--mark)}
.founder{--mark:var(--ink)}.contributor{--mark:var(--stage,var(--c0))}
.arriving{--mark:transparent;box-shadow:inset 0 0 0 1.5px var(--stage,var(--c0))}
.tasks{display:grid;grid-template-columns:repeat(auto-fill,minmax(270px,1fr));gap:4px 22px}.score{--mark:var(--c3)}
.tasks h3{display:flex;align-items:baseline;gap:8px;margin:4px 0;overflow-wrap:anywhere}
.tasks h3 b{margin-left:auto;font-size:20px;white-space:nowrap}small{color:var(--soft);font-weight:400}
.tasks svg{overflow:visible;padding-left:10px}.tasks .tick{font-size:21px}.tasks .unit{display:none}
.tasks .dot{r:5px;stroke:none}
.tasks .curve{stroke-width:3;stroke-dasharray:none}
.people{align-items:start}.people>div{min-width:0}
.board{max-height:640px;overflow-y:auto}.board table{font-size:14px}.board td{vertical-align:middle;padding:6px 8px}
.board th{padding:6px 8px;font-size:12.5px;white-space:nowrap}
.board :is(td,th):nth-child(n+3){text-align:right;white-space:nowrap;font-variant-numeric:tabular-nums}
.board td:nth-child(2){width:100%;
background:linear-gradient(90deg,var(--hover) var(--part,0%),transparent 0) 0 50%/100% 76% no-repeat}
.board bdi{font-weight:600}.board :is(small,em,.online){margin-left:7px;white-space:nowrap}
.board em{color:var(--bad);background:var(--badbg)}.place0{color:var(--soft)}
.online{display:inline-block;width:7px;height:7px;border-radius:4px;background:var(--good);vertical-align:1px}
:is(.place1,.place2,.place3) td:first-child{font-weight:800;font-size:16px;color:var(--c2)}
button,#find{font:inherit;font-size:13.5px;color:var(--ink);background:var(--card);border:1px solid var(--rule);
border-radius:8px;padding:6px 12px;display:none}button{cursor:pointer;font-weight:600}
.scripted :is(button,#find){display:block}#find,#all{width:100%;margin:8px 0}
.scripted #leaderboard:not(.whole) .later,.whole #all{display:none}
.copy{display:flex;align-items:center;gap:10px;background:var(--page);border-radius:9px;padding:8px 8px 8px 12px}
.copy code{flex:1;min-width:0;font:12.5px/1.5 ui-monospace,SFMono-Regular,Menlo,Consolas,monospace;
word-break:break-all;max-height:7.5em;overflow-y:auto;user-select:all;-webkit-user-select:all}
.copy.long code{font-size:11px;max-height:none}
.copy button{background:var(--loss);border:0;color:var(--card)}
.needs{display:grid;grid-template-columns:repeat(3,auto);gap:10px;margin-top:10px;color:var(--soft);font-size:12.5px}
.needs b{display:block;color:var(--ink);font-size:17px}.closed{font-weight:600}
dl{display:grid;grid-template-columns:auto minmax(0,1fr);gap:5px 14px;margin:0;font-size:13.5px}dd{margin:0}
.flags dt{font:12.5px/1.7 ui-monospace,SFMono-Regular,Menlo,Consolas,monospace;white-space:nowrap}
.flags dd,.facts dt{color:var(--soft)}#about{overflow-wrap:anywhere}#about p{margin:8px 0 12px}
#join .hint{margin:8px 0 0}#join .closed:empty{display:none}
#join ul{padding-left:18px;margin:14px 0 0;font-size:13.5px;color:var(--soft)}
.log{list-style:none;margin:8px 0 0;padding:0;font-size:13px;max-height:220px;overflow-y:auto}
.log li{border-left:3px solid var(--mark);padding-left:10px;margin-bottom:7px;overflow-wrap:anywhere}
.log b{margin-right:8px}
@media(max-width:760px){.hero>div{padding:16px 16px 14px}.lead{margin:22px 0}.figures-now{grid-template-columns:
repeat(3,auto)}.board small{display:none}.board :is(td,th){padding:6px 4px}.board table{font-size:13px}
.needs b{font-size:14.5px}.chart .tick{font-size:18px}#updated{margin-left:0;flex-basis:100%}}
"""

PUBLIC_STYLE = _HERO + _SECTIONS
