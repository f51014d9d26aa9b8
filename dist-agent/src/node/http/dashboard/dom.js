/** A small virtual DOM. Text is never parsed as HTML. */

/**
 * Describes an element: `h("td.number", { title: "…" }, text)`. Props are attributes, `on…` handlers, and `--…` CSS
 * variables. An element with a `key` is reused even if its position changes.
 */
export const h = (tag, ...kids) => {
	const hasProps = kids[0]?.constructor === Object && !kids[0].tag;
	return { tag, props: hasProps ? kids.shift() : {}, kids };
};

/** Each element's current props and children. */
const made = new WeakMap();

/** Patches the children of `parent` to match `kids`. */
export function fill(parent, ...kids) {
	const focused = document.activeElement;
	update(parent, kids);
	// Keep the focus when a row moves.
	if (focused !== document.activeElement && focused.isConnected) focused["focus"]();
}

function update(parent, kids) {
	const seen = made.get(parent);
	const now = new Map();
	kids.flat(9).forEach((kid, place) => {
		if ([null, undefined, true, false, ""].includes(kid)) return;
		const id = kid.tag ? `${kid.tag} ${kid.props.key ?? place}` : place;
		const node = seen?.kids.get(id) ?? (kid.tag ? create(kid.tag, parent) : document.createTextNode(""));
		now.set(id, node);
		if (kid.tag) {
			set(node, kid.props);
			update(node, kid.kids);
		} else if (node.data !== `${kid}`) node.data = kid;
	});
	if (!seen) parent.replaceChildren();
	for (const [id, node] of seen?.kids ?? []) if (!now.has(id)) node.remove();
	let next = parent.firstChild;
	for (const node of now.values()) {
		if (node === next) next = next.nextSibling;
		else parent.insertBefore(node, next);
	}
	made.set(parent, { props: seen?.props, kids: now });
}

function create(name, parent) {
	const [tag, ...classes] = name.split(".");
	const element = document.createElementNS(tag === "svg" ? "http://www.w3.org/2000/svg" : parent.namespaceURI, tag);
	if (classes.length) element.setAttribute("class", classes.join(" "));
	made.set(element, { props: {}, kids: new Map() });
	return element;
}

function set(element, props) {
	const seen = made.get(element);
	for (const name of Object.keys({ ...seen.props, ...props })) {
		const value = props[name];
		if (value === seen.props[name] || name === "key") continue;
		if (name.startsWith("on")) element[name] = value;
		else if (name.startsWith("--")) element.style.setProperty(name, value);
		else if ((value ?? false) === false) element.removeAttribute(name);
		else element.setAttribute(name, value === true ? "" : value);
		// A control that the user has changed ignores these attributes.
		const isLive = name === "value" ? element.matches("input, textarea") : ["checked", "selected"].includes(name);
		if (isLive && element[name] !== value) element[name] = value ?? "";
	}
	seen.props = props;
}
