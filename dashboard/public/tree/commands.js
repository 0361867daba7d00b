// Builds each write together with the shell line that does the same.

/** Quotes a value in the syntax of `new` and `ctl`. @param {string} value */
export function quoteValue(value) {
  if (/^[\w.,:/@%+-]+$/.test(value)) return value;
  return `'${value.replaceAll("\\", "\\\\").replaceAll("'", "''").replaceAll("\n", "\\n")}'`;
}

/** Quotes a word for sh, bash and zsh. @param {string} word */
export function quoteShell(word) {
  if (/^[\w.,:/@%+-]+$/.test(word)) return word;
  if (word.includes("'") && !/["$`\\!]/.test(word)) return `"${word}"`;
  return `'${word.replaceAll("'", "'\\''")}'`;
}

/** @param {Assignment[]} assignments @param {(value: string) => string} quote */
const words = (assignments, quote) => assignments.map(([name, value]) => `${name}=${quote(value)}`);

/**
 * @param {string} kind such as `vms`
 * @param {Assignment[]} assignments
 * @returns {Command}
 */
export function createCommand(kind, assignments) {
  return {
    path: `${kind}/new`,
    line: words(assignments, quoteValue).join(" "),
    // `blixard new` adds the tree's quotes itself.
    shell: ["blixard new", kind, ...words(assignments, quoteShell)].join(" "),
  };
}

/**
 * @param {string} object such as `vms/3`
 * @param {string} verb
 * @param {Assignment[]} assignments
 * @returns {Command}
 */
export function verbCommand(object, verb, assignments = []) {
  const path = `${object}/ctl`;
  const line = [verb, ...words(assignments, quoteValue)].join(" ");
  return { path, line, shell: `blixard write ${quoteShell(path)} ${quoteShell(line)}` };
}

/**
 * The write that precedes an upload. The size lets the node detect an interrupted one.
 * @param {{name: string, size: number}} file
 * @param {Assignment[]} assignments
 * @returns {Command}
 */
export function uploadCommand(file, assignments) {
  const { name = "", ...others } = Object.fromEntries(assignments);
  const operands = [quoteShell(name), quoteShell(`./${file.name}`), ...words(Object.entries(others), quoteShell)];
  return {
    ...createCommand("images", [...assignments, ["size", String(file.size)]]),
    shell: `blixard image import ${operands.join(" ")}`,
  };
}
