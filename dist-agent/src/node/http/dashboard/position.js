/** Keeps the scroll position and the focus. A browser cannot, because a view's data arrives after the navigation. */

/** For each entry of the history that the user has left: its scroll position, and its focused control. */
const left = new Map();
let [entry, arrived] = [0, 0];

/** How long a view may take to grow to its former height, in ms. */
const MAX_WAIT = 5000;

/** The position that waits for the view's data. The user's next input cancels it. */
let wanted = {};

/** Describes a control, so that it can be found after it was built again. */
const nameOf = (control) => control.matches("main :is(a, button)") &&
	`${control.closest("section")?.querySelector("h2")?.textContent} ${control.getAttribute("href") ?? control.textContent}`;

history.scrollRestoration = "manual";
for (const input of ["wheel", "keydown", "pointerdown"]) addEventListener(input, () => (wanted = {}), { capture: true });

/** Notes a navigation, while the old view is still on the screen. */
export function arrive(isNewView) {
	left.set(entry, { top: scrollY, control: nameOf(document.activeElement) });
	[entry, arrived] = [history.state ?? Math.random(), Date.now()];
	history.replaceState(entry, "");
	wanted = isNewView ? left.get(entry) ?? { top: 0 } : {};
}

/** Runs `draw`, and then restores as much of the position as the view allows. */
export function keepPosition(draw) {
	const focused = document.activeElement;
	const name = nameOf(focused);
	draw();
	if (!focused.isConnected) wanted.control ??= name;
	if (wanted.top !== undefined && Date.now() < arrived + MAX_WAIT) scrollTo(0, wanted.top);
	if (Math.abs(scrollY - wanted.top) < 1) wanted.top = undefined;
	const control = wanted.control && [...document.querySelectorAll("a, button")].find((its) => nameOf(its) === wanted.control);
	if (!control) return;
	control["focus"]({ preventScroll: true });
	wanted.control = undefined;
}
