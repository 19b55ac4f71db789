// The frame of the help desk: signing in, the list of sections, and the place in the URL.

/**
 * A section on the page. `load` fetches its list, and `open` shows one entry of it, or none.
 * @typedef {{elements: HTMLElement[], load: () => Promise<void>, open: (entry: string | null) => Promise<void>}} View
 */

/** The sections by their names in the URL. @type {Map<string, {title: string, create: () => View}>} */
const SECTIONS = new Map([
  ['accounts', { title: 'Accounts', create: accountsView }],
  ['invitations', { title: 'Invitations', create: invitationsView }],
  ['registrations', { title: 'Registrations', create: registrationsView }],
  ['reports', { title: 'Reports', create: reportsView }],
  ['rooms', { title: 'Rooms', create: roomsView }],
  ['groups', { title: 'Groups', create: groupsView }],
  ['announcements', { title: 'Announcements', create: announcementsView }],
]);

/** Milliseconds after which the numbers beside the sections are fetched again. */
const COUNT_PAUSE = 60000;

const state = {
  /** @type {Domain[]} */ domains: [],
  /** The domain that is chosen in the header; empty for all. */ domain: '',
  /** @type {{name: string, view: View} | null} */ shown: null,
};

/** @param {string} section @param {string | null} entry */
const hashOf = (section, entry) => `#${section}${entry === null ? '' : `/${encodeURIComponent(entry)}`}`;

/** The section and the entry that the URL names. */
function place() {
  const [name = '', entry] = location.hash.slice(1).split('/');
  const section = SECTIONS.has(name) ? name : 'accounts';
  try {
    return { section, entry: entry ? decodeURIComponent(entry) : null };
  } catch {
    return { section, entry: null };
  }
}

/** The field that chooses a domain, if there are several. @param {string} [all] the name of the choice of all @returns {Field[]} */
function domainField(all) {
  const options = state.domains.map(({ domain }) => /** @type {[string, string]} */ ([domain, domain]));
  if (all) options.unshift(['', all]);
  return state.domains.length > 1 ? [{ name: 'domain', label: 'Domain', options, value: state.domain }] : [];
}

/** An entry of the list beside the details. @param {string} section @param {string} entry @param {string} [note] */
function choice(section, entry, note) {
  const link = h('a', { href: hashOf(section, entry), 'aria-current': entry === place().entry && 'true' }, named(entry));
  if (note) link.append(h('span', { class: 'quiet small' }, note));
  return h('li', {}, link);
}

/** @param {string} title @param {...Child} badges */
const detailsTitle = (title, ...badges) => h('div', { class: 'title' }, h('h2', { tabindex: -1 }, named(title)), ...badges);

/**
 * A section with a list, and the details of one entry beside it. A phone shows one at a time.
 * @param {HTMLElement} top @param {HTMLElement[]} list @param {() => Promise<void>} load
 * @param {{section: string, none: string, details: (entry: string) => Promise<Child[]>}} entries
 * @returns {View}
 */
function splitView(top, list, load, { section, none, details }) {
  const box = h('section', { class: 'card stack details', 'aria-label': 'Details' }, empty(none));
  const split = h('div', { class: 'split' }, h('div', { class: 'card list' }, ...list), box);
  const open = async (/** @type {string | null} */ entry) => {
    for (const link of split.querySelectorAll('.choices a')) {
      if (link.getAttribute('href') === hashOf(section, entry)) link.setAttribute('aria-current', 'true');
      else link.removeAttribute('aria-current');
    }
    const content = entry === null ? [empty(none)] : await details(entry).catch((error) => [detailsTitle(entry), failure(error)]);
    if (entry !== place().entry) return;
    split.classList.toggle('is-open', entry !== null);
    show(box, entry !== null && h('a', { class: 'back', href: `#${section}` }, `‹ All ${section}`), ...content);
  };
  return { elements: [top, split], load, open };
}

/** Moves the focus to the title of what is shown, unless it is in a dialog or a field. */
function focusTitle() {
  if (get('dialog', HTMLDialogElement).open || document.activeElement?.id === 'search' && place().entry === null) return;
  /** @type {HTMLElement | null} */ (at('view').querySelector('h2') ?? at('view').querySelector('h1'))?.focus();
}

/** Shows what the URL names. @param {boolean} isReloaded whether to fetch the list again */
async function render(isReloaded) {
  const { section, entry } = place();
  const found = SECTIONS.get(section);
  if (!found || at('desk').hidden) return;
  const isNew = state.shown?.name !== section;
  const view = state.shown && !isNew ? state.shown.view : found.create();
  if (isNew) {
    state.shown = { name: section, view };
    show(at('view'), ...view.elements);
    document.title = `${found.title} – Help desk`;
    for (const link of at('sections').querySelectorAll('a')) {
      if (link.hash === `#${section}`) link.setAttribute('aria-current', 'page');
      else link.removeAttribute('aria-current');
    }
  }
  await Promise.all([(isNew || isReloaded) && view.load(), view.open(entry)]);
}

/** Fetches all that is shown again, after a change. */
async function refresh() {
  await Promise.all([render(true), countWaiting()]);
  // the element with the focus may have been replaced
  if (document.activeElement === document.body) focusTitle();
}

/** @param {string} section @param {string | null} entry */
async function go(section, entry) {
  history.pushState(null, '', hashOf(section, entry));
  await render(true);
  focusTitle();
}

/** Shows beside the sections how much waits for a decision. */
async function countWaiting() {
  const [registrations, reports] = await Promise.all([
    waitingRegistrations().catch(() => []),
    reportPage(null).catch(() => ({ reports: [], next: null })),
  ]);
  show(at('count-registrations'), registrations.length > 0 && registrations.length);
  show(at('count-reports'), reports.reports.length > 0 && `${reports.reports.length}${reports.next ? '+' : ''}`);
}

/** @param {boolean} isSignedIn */
function showFrame(isSignedIn) {
  for (const id of ['desk', 'sign-out', 'skip']) at(id).hidden = !isSignedIn;
  at('scope').hidden = !isSignedIn || state.domains.length < 2;
  at('sign-in').hidden = isSignedIn;
}

/** Forgets the token and all that it has fetched. @param {string} why */
function signOut(why) {
  sessionStorage.removeItem(TOKEN);
  Object.assign(state, { domains: [], domain: '', shown: null });
  closeDialog();
  for (const id of ['view', 'dialog', 'domain']) show(at(id));
  showFrame(false);
  document.title = 'Help desk';
  at('token-error').textContent = why;
  at('token').focus();
}

async function signIn() {
  try {
    const known = await ifAllowed(/** @type {Promise<{domains: Domain[]}>} */ (api('GET', 'domains')));
    state.domains = known?.domains ?? [];
  } catch (error) {
    if (sessionStorage.getItem(TOKEN) !== null) signOut(explain(error));
    return;
  }
  // a token that is limited to several domains must name one
  const isRefused = (/** @type {unknown} */ error) => error instanceof Refusal && error.field === 'domain';
  const mustChoose = state.domains.length > 1 && await api('GET', 'accounts', { limit: 1 }).then(() => false, isRefused);
  state.domain = mustChoose ? state.domains[0]?.domain ?? '' : '';
  show(at('domain'), !mustChoose && h('option', { value: '' }, 'All domains'));
  for (const { domain } of state.domains) at('domain').append(h('option', {}, domain));
  showFrame(true);
  await refresh();
}

for (const [name, { title }] of SECTIONS) {
  at('sections').append(h('li', {}, h('a', { href: `#${name}` }, title, h('span', { id: `count-${name}`, class: 'badge warn' }))));
}
at('plain').hidden = isSecureContext;
at('token-form').addEventListener('submit', (event) => {
  event.preventDefault();
  const input = get('token', HTMLInputElement);
  // a header takes no other characters
  sessionStorage.setItem(TOKEN, input.value.trim().replace(/[^!-~]/g, '?'));
  input.value = '';
  signIn();
});
at('sign-out').addEventListener('click', () => signOut(''));
at('skip').addEventListener('click', focusTitle);
at('dialog').addEventListener('close', () => {
  // a secret link must not stay in the page
  if (!get('dialog', HTMLDialogElement).open) show(at('dialog'));
});
at('domain').addEventListener('change', () => {
  state.domain = get('domain', HTMLSelectElement).value;
  refresh();
});
addEventListener('hashchange', () => render(false).then(focusTitle));
addEventListener('keydown', (event) => {
  const isTyping = event.target instanceof Element && event.target.closest('input, textarea, select, dialog');
  const search = document.getElementById('search');
  if (event.key !== '/' || isTyping || !search) return;
  event.preventDefault();
  search.focus();
});
setInterval(() => !document.hidden && !at('desk').hidden && countWaiting(), COUNT_PAUSE);
if (sessionStorage.getItem(TOKEN) === null) signOut('');
else signIn();
