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

  // On a phone the list is far below the headline, so the most urgent step is repeated there.
  renderList(document.getElementById("next-step"), findings.slice(0, 1), JSON.stringify, (finding) => ({
    node: el("span", {}, el("strong", {}, "Next step: "), ...remedy(finding)),
  }));
}

function remedy({ next_step: nextStep, command }) {
  return command ? [`${nextStep}: `, el("code", {}, command)] : [`${nextStep}.`];
}

function newFinding(finding) {
  const { health, summary, detail, impact } = finding;
  const fields = el("dl");
  if (detail) fields.append(el("dt", {}, "Detail"), el("dd", {}, detail));
  fields.append(el("dt", {}, "Impact"), el("dd", {}, `${impact}.`));
  fields.append(el("dt", {}, "Next step"), el("dd", {}, ...remedy(finding)));

  return { node: el("li", { "data-health": health }, el("h3", { class: "sign" }, summary), fields) };
}
