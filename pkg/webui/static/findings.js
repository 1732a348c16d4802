import { el, renderList, setText } from "./dom.js";
import { pluralize } from "./values.js";

// renderFindings lists each finding with its summary, impact and next step.
export function renderFindings({ findings, upgrade = "" }) {
  setText(
    document.getElementById("problems-title"),
    findings.length ? pluralize(findings.length, "problem") : "No problems",
  );
  renderList(document.getElementById("problems"), findings, JSON.stringify, newFinding);
  setText(document.getElementById("upgrade"), upgrade);
}

function newFinding({ health, summary, detail, impact, next_step: nextStep, command }) {
  const remedy = command ? [`${nextStep}: `, el("code", {}, command)] : [`${nextStep}.`];
  const fields = el("dl");
  if (detail) fields.append(el("dt", {}, "Detail"), el("dd", {}, detail));
  fields.append(el("dt", {}, "Impact"), el("dd", {}, `${impact}.`));
  fields.append(el("dt", {}, "Next step"), el("dd", {}, ...remedy));

  return { node: el("li", { "data-health": health }, el("h3", { class: "sign" }, summary), fields) };
}
