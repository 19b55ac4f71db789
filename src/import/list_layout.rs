//! Finds out from the first lines of a list of accounts how its columns are separated, and which
//! of them has what.

use jabiru_util::text_lines::{column_name, trim};
use jabiru_xmpp::jid::{BareJid, Domain};

use crate::list_lines::{ListCell, Quoting, split};

/// Characters that may separate the columns. If several fit equally well, the first one is taken.
const DELIMITERS: [char; 6] = ['\t', ';', ',', '|', ':', ' '];

/// Names of the column with the account, separated by spaces. If a header has several of them, the
/// first one counts.
const ACCOUNT_NAMES: &str = "jid jabberid xmppaddress xmppid xmpp account accounts accountname \
    username user login loginname userid uid samaccountname konto benutzername benutzer \
    utilisateur identifiant compte usuario cuenta address adresse email emailaddress mail name";

/// Names of the column with the password. Longer names that end with one of them count as well.
const PASSWORD_NAMES: &str =
    "password passwords passphrase passwort kennwort motdepasse contraseña senha wachtwoord";

/// Names of the column with the password that may also be a password, or the end of another word.
const SHORT_PASSWORD_NAMES: &str = "passwd pass pwd pw secret";

const DOMAIN_NAMES: &str = "domain host vhost server";

/// Further names of columns that have no passwords.
const OTHER_NAMES: &str = "nick nom prénom nombre apellido group groups gruppe department \
    abteilung team role title status phone mobile telefon note notes comment id created";

/// The domains that the accounts of a list may have.
pub(super) struct ListDomains<'a> {
    /// The domains of the server.
    pub(super) served: &'a [String],
    /// The domain of names that have none.
    pub(super) default: Option<&'a Domain>,
}

/// Where a list has what. Columns are counted from 0.
#[derive(Debug)]
pub(super) struct ListLayout {
    pub(super) delimiter: char,
    pub(super) account: usize,
    pub(super) password: usize,
    pub(super) domain: Option<usize>,
    /// The names of the columns, if the list has a header that names the password.
    pub(super) header: Option<Vec<String>>,
    /// The number of lines before the first account: titles, and the header.
    pub(super) lead: usize,
    /// Whether the list has no header, and lines with more than two values.
    pub(super) has_wide_lines: bool,
}

impl ListDomains<'_> {
    /// Whether `text` is the address of an account in a served domain.
    pub(super) fn is_account(&self, text: &str) -> bool {
        address(text).is_some_and(|jid| self.served.iter().any(|domain| domain == jid.domain()))
    }
}

/// Parses `user@domain`.
pub(super) fn address(text: &str) -> Option<BareJid> {
    BareJid::parse(trim(text)).ok().filter(|jid| jid.local().is_some())
}

/// The number of cells that have a value.
pub(super) fn filled(row: &[ListCell]) -> usize {
    row.iter().filter(|cell| !cell.text.is_empty()).count()
}

/// The text in a column; empty if the row ends before it.
pub(super) fn text_at(row: &[ListCell], column: usize) -> &str {
    row.get(column).map_or("", |cell| &cell.text)
}

pub(super) fn column_names(row: &[ListCell]) -> Vec<String> {
    row.iter().map(|cell| column_name(&cell.text)).collect()
}

fn is_among(names: &str, name: &str) -> bool {
    names.split(' ').any(|one| one == name)
}

/// Whether a column of this name is known to have something else than passwords.
fn is_other_column(name: &str) -> bool {
    [ACCOUNT_NAMES, DOMAIN_NAMES, OTHER_NAMES].iter().any(|names| is_among(names, name))
        || name.ends_with("name")
        || ["hash", "crypt"].iter().any(|word| name.contains(word))
}

/// Whether a row has a cell that is more likely the name of a column than a value.
pub(super) fn has_column_name(row: &[ListCell]) -> bool {
    let is_name = |name: &String| is_among(ACCOUNT_NAMES, name) || is_among(PASSWORD_NAMES, name);
    // `Password1!` is a password
    let is_plain =
        |cell: &ListCell| cell.text.chars().all(|c| c.is_alphabetic() || " -_".contains(c));
    row.iter().zip(column_names(row)).any(|(cell, name)| is_plain(cell) && is_name(&name))
}

impl ListLayout {
    /// Examines `lines`, the first lines of a list that are not blank.
    ///
    /// # Errors
    /// The index of a line, and why the columns cannot be told apart.
    pub(super) fn detect(
        lines: &[&str],
        domains: &ListDomains<'_>,
    ) -> Result<Self, (usize, String)> {
        // Excel's way to name the delimiter
        let declared = lines.first().and_then(|line| {
            let (word, rest) = line.trim_start_matches('"').split_at_checked(4)?;
            rest.chars().next().filter(|_| word.eq_ignore_ascii_case("sep="))
        });
        let rows_by = |delimiter| -> Vec<Vec<ListCell>> {
            let skipped = usize::from(declared.is_some());
            let rows = lines.iter().skip(skipped).map(|line| split(line, delimiter));
            std::iter::repeat_n(Vec::new(), skipped).chain(rows).collect()
        };
        let has_spaces = |one| one != ' ' && has_spaces_in_cells(&rows_by(one), one, domains);
        let is_table = DELIMITERS.into_iter().any(has_spaces);
        let candidates = DELIMITERS.into_iter().filter(|one| *one != ' ' || !is_table);
        let best = candidates.rev().max_by_key(|one| fit(&rows_by(*one), *one, domains));
        let delimiter = declared.or(best).unwrap_or(',');
        let rows = rows_by(delimiter);
        match find_header(&rows, delimiter, domains) {
            Some(at) => {
                Self::with_header(&rows, at, delimiter, domains).map_err(|why| (at, why.into()))
            }
            None => Self::without_header(&rows, delimiter, domains),
        }
    }

    fn with_header(
        rows: &[Vec<ListCell>],
        at: usize,
        delimiter: char,
        domains: &ListDomains<'_>,
    ) -> Result<Self, &'static str> {
        let names = rows.get(at).map(|row| column_names(row)).unwrap_or_default();
        let [password] = password_columns(&names)[..] else {
            return Err(
                "the header has several columns with passwords: name only one \"password\"",
            );
        };
        let position = |word: &str| names.iter().position(|name| name == word);
        let domain = DOMAIN_NAMES.split(' ').find_map(position);
        let named = || ACCOUNT_NAMES.split(' ').filter_map(position);
        let has_accounts = |column: &usize| {
            *column != password && rows.iter().any(|row| domains.is_account(text_at(row, *column)))
        };
        // without a domain, only a column with whole addresses can be meant
        let is_vague = |column: &usize| names.get(*column).is_some_and(|name| name == "name");
        let takes_names = domains.default.is_some() || domain.is_some();
        let account = named().find(|column| takes_names && !is_vague(column));
        let account = account.or_else(|| named().chain(0..names.len()).find(has_accounts));
        let account = account.or_else(|| named().next());
        let account = account.ok_or("the header names no column \"account\"")?;
        let (header, lead) = (Some(names), at + 1);
        Ok(Self { delimiter, account, password, domain, header, lead, has_wide_lines: false })
    }

    fn without_header(
        rows: &[Vec<ListCell>],
        delimiter: char,
        domains: &ListDomains<'_>,
    ) -> Result<Self, (usize, String)> {
        let is_data = |row: &Vec<ListCell>| {
            let is_named = domains.default.is_some() && filled(row) > 1;
            is_named || row.iter().any(|cell| address(&cell.text).is_some())
        };
        let lead = rows.iter().position(is_data);
        let lead = lead.or_else(|| rows.iter().position(|row| filled(row) > 0)).unwrap_or(0);
        let pairs = || rows.iter().enumerate().skip(lead).filter(|(_, row)| filled(row) > 1);
        let wide: Vec<usize> =
            pairs().filter(|(_, row)| filled(row) > 2).map(|(at, _)| at).collect();
        // in such a list, a line with two values may lack the password and have a name instead
        if let Some(at) =
            wide.first().filter(|_| delimiter != ' ' && wide.len() * 2 > pairs().count())
        {
            let why = "the list has more than two columns, and no header that says which has the \
                       password: add a first line such as \"account,name,password\"";
            return Err((*at, why.into()));
        }
        // a table may begin in a later column of a spreadsheet
        let starts =
            pairs().filter_map(|(_, row)| row.iter().position(|cell| !cell.text.is_empty()));
        let first = starts.min().unwrap_or(0);
        let accounts_in =
            |column| pairs().filter(|(_, row)| domains.is_account(text_at(row, column))).count();
        let is_swapped = accounts_in(first + 1) > accounts_in(first);
        let (account, password) = if is_swapped { (first + 1, first) } else { (first, first + 1) };
        let is_header_without_password = |(at, row): (usize, &Vec<ListCell>)| {
            let names_account = is_among(ACCOUNT_NAMES, &column_name(text_at(row, account)));
            // with spaces, each word of a title is a cell; the row at `lead` may be an account
            let is_header = match delimiter {
                ' ' => names_account && filled(row) == 2,
                _ => names_account || at < lead,
            };
            is_header && is_other_column(&column_name(text_at(row, password)))
        };
        if let Some(at) =
            rows.iter().enumerate().take(lead + 1).position(is_header_without_password)
        {
            let why = "the header has no column with passwords: add one, and name it \"password\"";
            return Err((at, why.into()));
        }
        let has_wide_lines = !wide.is_empty();
        Ok(Self { delimiter, account, password, domain: None, header: None, lead, has_wide_lines })
    }
}

/// Whether the rows are a table with a cell such as `Anna Berg`, so that spaces separate nothing.
fn has_spaces_in_cells(rows: &[Vec<ListCell>], delimiter: char, domains: &ListDomains<'_>) -> bool {
    let has_space = |row: &Vec<ListCell>| {
        row.iter()
            .any(|cell| cell.quoting == Quoting::None && cell.text.contains(char::is_whitespace))
    };
    let has_account = |row: &[ListCell]| row.iter().any(|cell| domains.is_account(&cell.text));
    match find_header(rows, delimiter, domains).and_then(|at| rows.get(at..)) {
        Some(table @ [header, ..]) => {
            table.iter().any(|row| row.len() >= filled(header) && has_space(row))
        }
        _ => rows.iter().any(|row| filled(row) > 2 && has_account(row) && has_space(row)),
    }
}

/// How well a delimiter fits the rows that it gives; more is better.
fn fit(rows: &[Vec<ListCell>], delimiter: char, domains: &ListDomains<'_>) -> (usize, bool, usize) {
    let rows_with_cells = || rows.iter().filter(|row| row.len() > 1);
    let accounts =
        rows_with_cells().filter(|row| row.iter().any(|cell| domains.is_account(&cell.text)));
    let has_name = |row: &&Vec<ListCell>| {
        let first = row.iter().find(|cell| !cell.text.is_empty());
        first.is_some_and(|cell| !cell.text.contains(DELIMITERS))
    };
    let has_header = find_header(rows, delimiter, domains).is_some();
    (accounts.count(), has_header, rows_with_cells().filter(has_name).count())
}

/// The index of the row that names the column of the password, if it comes before all accounts.
fn find_header(
    rows: &[Vec<ListCell>],
    delimiter: char,
    domains: &ListDomains<'_>,
) -> Option<usize> {
    let has_address = |row: &[ListCell]| row.iter().any(|cell| domains.is_account(&cell.text));
    for (at, row) in rows.iter().enumerate().filter(|(_, row)| filled(row) > 1) {
        let later = rows.get(at + 1..).unwrap_or_default();
        if has_address(row) {
            // a title may have an address, as in "Exported by admin@example.org"
            match delimiter == ' ' && row.len() > 2 {
                true => continue,
                false => return None,
            }
        }
        let names = column_names(row);
        let has_password = !password_columns(&names).is_empty();
        let has_account = names.iter().any(|name| is_among(ACCOUNT_NAMES, name));
        // `romeo,password` is a header only if accounts are written as addresses
        let is_header =
            has_account || domains.default.is_none() && later.iter().any(|row| has_address(row));
        // with spaces between the columns, each word of a title is a cell
        let is_title = delimiter == ' ' && later.iter().all(|other| other.len() < row.len());
        if has_password && is_header && !is_title {
            return Some(at);
        }
    }
    None
}

/// The columns that a header names as passwords: by one of the usual names, or else by a longer
/// one such as "Initial password".
fn password_columns(names: &[String]) -> Vec<usize> {
    let find = |is_match: fn(&str) -> bool| {
        let found = names.iter().enumerate().filter(|(_, name)| is_match(name));
        Some(found.map(|(at, _)| at).collect::<Vec<_>>()).filter(|found| !found.is_empty())
    };
    find(|name| is_among(PASSWORD_NAMES, name))
        .or_else(|| find(|name| is_among(SHORT_PASSWORD_NAMES, name)))
        .or_else(|| {
            find(|name| {
                let is_other =
                    ["hash", "crypt", "change", "old"].iter().any(|word| name.contains(word));
                !is_other && PASSWORD_NAMES.split(' ').any(|word| name.ends_with(word))
            })
        })
        .unwrap_or_default()
}
