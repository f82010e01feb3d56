/* Creates and updates elements. Strings reach the document only as text nodes and attributes. */

const $ = id => document.getElementById(id);

/* Flattens a list of children, and drops the results of unmet conditions. */
const toNodes = children => children.flat(Infinity).filter(child => child || child === 0)
  .map(child => child instanceof Node ? child : new Text(child));

function fillElement(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== false && value !== undefined) element.setAttribute(name, value);
  }
  for (const node of toNodes(children)) element.append(node);
  return element;
}

const html = (tag, attributes = {}, ...children) =>
  fillElement(document.createElement(tag), attributes, children);
const svg = (tag, attributes = {}, ...children) =>
  fillElement(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/* Replaces the children of an element. Nodes that have not changed remain in the document, so that
 * an update preserves the focus and the text selection. Children must not have event listeners. */
function setChildren(parent, ...children) {
  const nodes = toNodes(children);
  const oldNodes = [...parent.childNodes];
  nodes.forEach((node, i) => {
    const old = oldNodes[i];
    if (!old) parent.append(node);
    else if (old.isEqualNode(node)) return;
    else if (old.cloneNode().isEqualNode(node.cloneNode())) setChildren(old, [...node.childNodes]);
    else old.replaceWith(node);
  });
  for (const old of oldNodes.slice(nodes.length)) old.remove();
}

const row = (header, ...cells) => html("tr", {}, html("th", {scope: "row"}, header), cells);
const cell = (content, className) => html("td", {class: className}, content);
const numberCell = (content, className = "") => cell(content, `number ${className}`);
const link = (href, ...content) => html("a", {href}, content);
const code = text => html("code", {}, text);

/* Shows a message with the colors of `tone`, or hides the element if the message is empty. */
function setMessage(id, content, tone = "") {
  $(id).className = `message ${tone}`;
  setChildren($(id), content);
}

/* Marks the button that has this value as the selected button of a switch. */
function pressButton(group, value) {
  for (const button of group.children) button.setAttribute("aria-pressed", button.value === value);
}

