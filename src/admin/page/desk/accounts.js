// The section for accounts.

/** Milliseconds without typing after which the search begins. */
const TYPING_PAUSE = 250;

/** @type {Field} */
const LINK_TIME = {
  name: 'valid_seconds',
  label: 'Valid for',
  options: [['900', '15 minutes'], ['3600', '1 hour'], ['86400', '1 day'], ['604800', '7 days']],
  value: '86400',
};

/** @returns {View} */
function accountsView() {
  const results = h('div', { class: 'stack' });
  const search = h('input', {
    id: 'search', type: 'search', placeholder: 'Search accounts', 'aria-label': 'Search accounts', 'aria-keyshortcuts': '/',
    autocomplete: 'off', autocapitalize: 'none', spellcheck: 'false', maxlength: 2047,
  });
  const list = () => paged(results, async (from) => {
    /** @type {{accounts: string[], next: string | null}} */
    const page = await api('GET', 'accounts', { search: search.value.trim(), domain: state.domain, from, limit: PAGE_SIZE });
    return { entries: page.accounts.map((account) => choice('accounts', account)), next: page.next };
  }, { none: search.value.trim() ? 'No account has this in its address.' : 'There are no accounts yet.' });
  let timer = 0;
  search.addEventListener('input', () => {
    clearTimeout(timer);
    timer = setTimeout(list, TYPING_PAUSE);
  });
  const form = h('form', { role: 'search' }, search);
  form.addEventListener('submit', async (event) => {
    event.preventDefault();
    clearTimeout(timer);
    await list();
    const links = results.querySelectorAll('a');
    if (links.length === 1) links[0]?.click();
    else links[0]?.focus();
  });
  const top = heading('Accounts', button('New account', createAccount, { class: 'main' }));
  return splitView(top, [form, results], list, { section: 'accounts', none: 'Choose an account.', details: accountDetails });
}

function createAccount() {
  /** @type {Field[]} */
  const fields = [
    { name: 'account', label: 'Username', isRequired: true },
    ...domainField(),
    { name: 'password', label: 'Password', type: 'password', hint: 'Leave it empty to get a link with which the user chooses one.' },
  ];
  ask({ title: 'New account', fields, confirm: 'Create' }, async (value) => {
    const name = value('account').trim();
    const account = name.includes('@') ? name : `${name}@${value('domain') || state.domains[0]?.domain}`;
    const unknown = Array.from(crypto.getRandomValues(new Uint32Array(8)), (part) => part.toString(36)).join('');
    await api('POST', 'accounts', { account, password: value('password') || unknown });
    return async () => {
      say(`${account} is created.`);
      await go('accounts', account.toLowerCase());
      if (!value('password')) await createResetLink(account, null).then((next) => next());
    };
  });
}

/** @param {string} account @param {number | null} seconds */
async function createResetLink(account, seconds) {
  /** @type {{link: string, ends: string}} */
  const { link, ends } = await api('POST', path`accounts/${account}/reset-link`, { valid_seconds: seconds });
  return () => showLink('Link for a new password', link, 'Send it to the owner of ', named(account), ' alone. It works once, until ', time(ends), '.');
}

/** @param {Account} details */
function accountActions({ account, banned, is_online: isOnline }) {
  const own = path`accounts/${account}`;
  const done = (/** @type {string} */ text) => () => {
    say(text);
    return refresh();
  };
  const resetLink = () => ask({
    title: 'Reset the password',
    text: `Whoever has the link can take over ${account}. Make sure who is asking. An earlier link stops working.`,
    fields: [LINK_TIME],
    confirm: 'Create the link',
  }, (value) => createResetLink(account, Number(value('valid_seconds'))));
  const endSessions = () => ask({ title: 'Log out everywhere?', text: `The apps of ${account} may log in again at once.`, confirm: 'Log out' }, async () => {
    await api('DELETE', `${own}/sessions`);
    return done(`${account} is logged out.`);
  });
  const ban = () => ask({
    title: 'Ban this account?',
    text: `${account} is logged out and cannot log in. Its data stays.`,
    fields: [{ name: 'reason', label: 'Reason', hint: 'Only operators see it.' }],
    confirm: 'Ban',
    isDanger: true,
  }, async (value) => {
    await api('PUT', `${own}/ban`, { reason: value('reason') });
    return done(`${account} is banned.`);
  });
  const remove = () => ask({
    title: 'Remove this account?',
    text: `${account} loses its contacts, messages and files. This cannot be undone.`,
    fields: [{ name: 'account', label: 'Type the address to confirm', isRequired: true }],
    confirm: 'Remove',
    isDanger: true,
  }, async (value) => {
    if (value('account').trim() !== account) throw new Refusal(0, 'this is another address', 'account');
    await api('DELETE', own);
    return () => {
      say(`${account} is removed.`);
      return go('accounts', null);
    };
  });
  const unban = () => api('DELETE', `${own}/ban`).then(done(`${account} may log in again.`));
  return buttons(
    banned ? button('Lift the ban', unban) : button('Reset password', resetLink),
    isOnline && button('Log out', endSessions),
    !banned && button('Ban', ban, { class: 'danger' }),
    button('Remove', remove, { class: 'danger' }),
  );
}

/** @param {string} account @returns {Promise<Child[]>} */
async function accountDetails(account) {
  /** @type {[Account, LoginReport, {sessions: Session[]} | null]} */
  const [details, login, online] = await Promise.all([
    /** @type {Promise<Account>} */ (api('GET', path`accounts/${account}`)),
    /** @type {Promise<LoginReport>} */ (api('GET', path`accounts/${account}/login`)),
    ifAllowed(/** @type {Promise<{sessions: Session[]}>} */ (api('GET', 'sessions', { account }))),
  ]);
  const { banned, is_online: isOnline, made, last, used, last_status: status } = details;
  const sessions = (online?.sessions ?? []).map(({ jid, address, bound, is_away: isAway }) => [
    h('span', {}, named(jid.slice(jid.indexOf('/') + 1)), ' ', isAway && badge('connection lost', 'warn')),
    address,
    time(bound),
  ]);
  const failed = login.failed.map((one) => [one.words, one.address, one.count, time(one.last)]);
  return [
    detailsTitle(details.account, banned ? badge('banned', 'bad') : badge(isOnline ? 'online' : 'offline', isOnline ? 'good' : '')),
    ...(banned ? [] : login.obstacles.map((obstacle) => h('p', { class: 'notice' }, obstacle.words))),
    facts([
      ['Created', made && time(made)],
      ['Last online', isOnline ? 'now' : last ? time(last) : 'never'],
      ['Last used', !isOnline && used !== last && used && time(used)],
      ['Last status', !isOnline && status && words(status)],
      ['Banned since', banned && time(banned.since)],
      ['Reason', banned && words(banned.reason)],
    ]),
    accountActions(details),
    sessions.length > 0 && part('Devices', table(['Device', 'Address', 'Since'], sessions)),
    failed.length > 0 && part('Failed logins', table(['Why', 'Address', 'Times', 'Last'], failed)),
  ];
}
