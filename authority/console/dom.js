// Builds and updates elements.
//
// Invariant: data becomes text nodes and attribute values only. No string is ever parsed as HTML.

const SVG_TAGS = new Set(['svg', 'use', 'path', 'circle', 'line', 'text']);
/** State that a user can change. An attribute would only set its default. */
const LIVE_PROPERTIES = new Set(['checked', 'value']);
const propertiesOf = new WeakMap();

/** An element, such as `h('a.button', { href }, 'Open')`. The properties are optional. Empty children are left out. */
export function h(selector, ...rest) {
  const [tag, ...classes] = selector.split('.');
  const given = rest[0]?.constructor === Object ? rest.shift() : {};
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS('http://www.w3.org/2000/svg', tag)
    : document.createElement(tag);
  element.append(...nodes(rest));
  assign(element, { ...given, class: [...classes, given.class].filter(Boolean).join(' ') || null });
  return element;
}

/**
 * Makes these the children of `parent`. Elements that are already there are changed in place, so that a live update
 * keeps focus, selection and scroll position. An element is reused only if its tag and its `key` are the same.
 */
export function render(parent, ...children) {
  const fresh = nodes(children);
  fresh.forEach((node, n) => {
    const old = parent.childNodes[n];
    if (!old) {
      parent.append(node);
    } else if (old.nodeName !== node.nodeName || propertiesOf.get(old)?.key !== propertiesOf.get(node)?.key) {
      old.replaceWith(node);
    } else if (node.nodeType !== Node.TEXT_NODE) {
      render(old, ...node.childNodes);
      assign(old, propertiesOf.get(node));
    } else if (old.data !== node.data) {
      old.data = node.data;
    }
  });
  while (parent.childNodes.length > fresh.length) parent.lastChild.remove();
}

function nodes(children) {
  const present = children.flat(Infinity).filter((child) => child || child === 0);
  return present.map((child) => (child instanceof Node ? child : document.createTextNode(child)));
}

function assign(element, properties) {
  const old = propertiesOf.get(element) ?? {};
  for (const name of Object.keys({ ...old, ...properties })) {
    const value = properties[name];
    if (name.startsWith('on') || LIVE_PROPERTIES.has(name)) {
      element[name] = value ?? null;
    } else if (name === 'style') {
      // The content security policy forbids the attribute.
      for (const [property, text] of Object.entries(value ?? {})) element.style.setProperty(property, text);
    } else if (name !== 'key' && value !== old[name]) {
      if (value === false || value == null) element.removeAttribute(name);
      else element.setAttribute(name, value === true ? '' : value);
    }
  }
  propertiesOf.set(element, properties);
}
