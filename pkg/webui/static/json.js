const maxDepth = 32; // the output is quadratic in the depth

// A string, an empty object or array, a punctuation mark, or another literal.
const tokenPattern = /"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:]+/g;

// indentJSON indents a JSON object or array, and returns any other text unchanged. It changes only the whitespace
// between tokens, because JSON.stringify would round large numbers, reorder numeric keys and drop duplicate ones.
export function indentJSON(source) {
  if (!isObjectOrArray(source)) return source;

  let output = "";
  let depth = 0;
  const newline = () => `\n${"  ".repeat(depth)}`;

  for (const token of source.match(tokenPattern)) {
    switch (token) {
      case "{":
      case "[":
        depth++;
        if (depth > maxDepth) return source;
        output += token + newline();
        break;
      case "}":
      case "]":
        depth--;
        output += newline() + token;
        break;
      case ",":
        output += token + newline();
        break;
      case ":":
        output += ": ";
        break;
      default:
        output += token;
    }
  }
  return output;
}

// indentFields is like indentJSON for the values in a stream's entry, which has one name=value on each line.
export const indentFields = (source) =>
  source.replace(/^("(?:[^"\\\n]|\\.)*"|[^=\n]*)=(.*)$/gm, (_, name, value) => `${name}=${indentJSON(value)}`);

function isObjectOrArray(source) {
  try {
    return JSON.parse(source) instanceof Object;
  } catch {
    return false;
  }
}
