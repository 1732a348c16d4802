import { el, list, text } from "./dom.js";
import { count } from "./values.js";

// showFindings lists each finding with its summary, impact and next step.
export function showFindings({ findings, upgrade = "" }) {
  text(document.getElementById("problems-title"), findings.length ? count(findings.length, "problem") : "No problems");
  list(document.getElementById("problems"), findings, JSON.stringify, newFinding);
  text(document.getElementById("upgrade"), upgrade);
}

function newFinding({ health, summary, detail, impact, next_step: nextStep, command }) {
  const remedy = command ? [`${nextStep}: `, el("code", {}, command)] : [`${nextStep}.`];
  const fields = el("dl");
  if (detail) fields.append(el("dt", {}, "Detail"), el("dd", {}, detail));
  fields.append(el("dt", {}, "Impact"), el("dd", {}, `${impact}.`));
  fields.append(el("dt", {}, "Next step"), el("dd", {}, ...remedy));

  return { node: el("li", { "data-health": health }, el("h3", { class: "sign" }, summary), fields) };
}
