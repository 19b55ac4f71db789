//! Reads lists of accounts with their passwords, as spreadsheets and editors save them.
//!
//! A line that is not understood may have its password anywhere. So a message repeats nothing of a
//! line but an address that cannot be the password.
//!
//! A line has an account and its password, separated by a tab, `;`, `,`, `|`, `:` or spaces. The file
//! may be UTF-8 or UTF-16. A header may name a separate column `domain`. A password that contains the
//! separator, or begins or ends with a space, is in quotation marks, inside which `""` stands for `"`.

use std::collections::HashMap;
use std::io::{self, BufRead};
use std::path::Path;

use jabiru_admin::control::client::{LoadSocket, SocketArgs, print_response, send_request};
use jabiru_admin::control::protocol::{ControlRequest, ControlResponse};
use jabiru_cluster::support::hash::stable_hash;
use jabiru_features::operator::command::Exit;
use jabiru_xmpp::jid::{BareJid, Domain};

use crate::list_layout::{
    ListDomains, ListLayout, address, column_names, filled, has_column_name, text_at,
};
use crate::list_lines::{ListCell, ListLines, Quoting, split};
use crate::source::{ImportFileError, ImportOrigin, ImportRecord, ImportSink, open_text};

/// Number of lines from which the layout of a list is detected. This is an unmeasured default.
const SAMPLE_LINES: usize = 200;

/// Maximum number of further lines that a quoted cell, such as a note, may have. This is an
/// unmeasured default.
const CELL_LINES_MAX: usize = 30;

/// A list whose layout is known.
struct AccountList<'a> {
    layout: ListLayout,
    domains: ListDomains<'a>,
}

/// Asks the node for its domains, by which [`read`] tells accounts from passwords with an `@`.
/// Fails if `domain` is not among them.
pub(super) fn served_domains(
    socket: &SocketArgs,
    load: LoadSocket<'_>,
    domain: Option<&Domain>,
) -> Result<Vec<String>, Exit> {
    let request = ControlRequest::Ctl {
        options: Default::default(),
        words: vec!["registered_vhosts".into()],
    };
    let served: Vec<String> = match send_request(socket, load, &request)? {
        ControlResponse::Ctl { output, is_done: true, .. } => {
            output.lines().map(Into::into).collect()
        }
        other => return Err(print_response(other)),
    };
    match domain.filter(|domain| !served.iter().any(|one| one == domain.as_str())) {
        Some(domain) => {
            eprintln!("jabiru: --domain: {domain} is not served here");
            Err(Exit::Usage)
        }
        None => Ok(served),
    }
}

/// Reads a list of accounts. `served` are the domains of the server. `domain` is that of names
/// without one.
pub(super) fn read(
    path: &Path,
    served: &[String],
    domain: Option<&Domain>,
    sink: &mut ImportSink<'_>,
) -> Result<(), ImportFileError> {
    let unreadable = |error| ImportFileError::file(path)(error);
    let origin = |line: u64| ImportOrigin { file: path.into(), line };
    let domains = ListDomains { served, default: domain };
    let mut lines = ListLines::new(open_text(path).map_err(unreadable)?);
    let sample: Vec<_> = lines.peek(SAMPLE_LINES).map_err(unreadable)?.collect();
    let texts: Vec<&str> =
        sample.iter().map(|line| line.text.as_deref().unwrap_or_default()).collect();
    let mut layout = ListLayout::detect(&texts, &domains).map_err(|(at, why)| {
        let origin = origin(sample.get(at).map_or(1, |line| line.number));
        ImportFileError::Content { origin, why }
    })?;
    let lead = std::mem::take(&mut layout.lead);
    let list = AccountList { layout, domains };
    // for each account: its first line, and a hash of the password there
    let mut first_lines: HashMap<String, (u64, u64)> = HashMap::new();
    let mut index = 0;
    while let Some(line) = lines.next_line().map_err(unreadable)? {
        let record = match line.text {
            Err(why) => Some(refused(None, why)),
            Ok(text) if index < lead => list.title(&text, index + 1 == lead),
            Ok(text) => {
                let row = list.whole_row(&text, &mut lines).map_err(unreadable)?;
                list.record(&text, &row, index == lead)
            }
        };
        index += 1;
        let Some(mut record) = record else { continue };
        if let ImportRecord::Account { jid, password: Some(password) } = &record {
            let hash = stable_hash(password.as_bytes());
            let (first, first_hash) =
                *first_lines.entry(jid.clone()).or_insert((line.number, hash));
            if hash != first_hash {
                let why = format!("line {first} has the same account with another password");
                record = refused(None, &why);
            }
        }
        sink(origin(line.number), record)?;
        sink(origin(line.number), ImportRecord::AccountEnd)?;
    }
    Ok(())
}

fn refused(account: Option<&BareJid>, why: &str) -> ImportRecord {
    let account = account.map(BareJid::to_string).unwrap_or_default();
    ImportRecord::AccountSkipped { account, why: why.to_owned() }
}

impl AccountList<'_> {
    /// The record for a line before the first account, if that line could be an account as well.
    fn title(&self, line: &str, is_last: bool) -> Option<ImportRecord> {
        let (layout, row) = (&self.layout, split(line, self.layout.delimiter));
        let is_header = is_last && layout.header.is_some() || has_column_name(&row);
        let name = text_at(&row, layout.account);
        let is_name = !name.is_empty() && !name.contains([' ', ':', '#', '=']);
        let has_two = filled(&row) == 2 && !text_at(&row, layout.password).is_empty();
        (!is_header && is_name && has_two).then(|| ImportRecord::Skipped {
            what: "this line".into(),
            why: "it is taken for a title or a header, not for an account".into(),
        })
    }

    /// Splits a line into cells. If a quoted cell that is not used goes on in further lines, consumes
    /// these too.
    fn whole_row(
        &self,
        line: &str,
        lines: &mut ListLines<impl BufRead>,
    ) -> io::Result<Vec<ListCell>> {
        let ListLayout { delimiter, account, password, header, .. } = &self.layout;
        let row = split(line, *delimiter);
        let is_open =
            |row: &[ListCell]| row.last().is_some_and(|cell| cell.quoting == Quoting::Open);
        let last = row.len().saturating_sub(1);
        let Some(header) =
            header.as_ref().filter(|_| is_open(&row) && last != *account && last != *password)
        else {
            return Ok(row);
        };
        // such a line is no account of its own, even if its quotation mark is a stray one
        let is_short =
            last < *account && split(&line.replace('"', ""), *delimiter).len() < header.len();
        let (mut text, mut whole) = (line.to_owned(), None);
        for (at, next) in lines.peek(CELL_LINES_MAX)?.enumerate() {
            let Ok(next) = &next.text else { break };
            // a stray quotation mark must not take in the accounts after it
            let alone = split(next, *delimiter);
            let name = text_at(&alone, *account);
            let is_name =
                !name.is_empty() && !name.contains([' ', '"']) && alone.len() >= header.len();
            let closes_cell = is_short
                && alone
                    .first()
                    .is_some_and(|it| it.quoting == Quoting::None && it.text.ends_with('"'));
            if !closes_cell && (is_name || self.domains.is_account(name) && alone.len() > 1) {
                break;
            }
            text.extend(["\n", next]);
            let joined = if next.contains('"') { split(&text, *delimiter) } else { continue };
            if !is_open(&joined) {
                whole = Some((at, joined));
                break;
            }
        }
        let Some((at, joined)) = whole else { return Ok(row) };
        for _ in 0..=at {
            lines.next_line()?;
        }
        Ok(joined)
    }

    /// The record for a row. `None` for empty rows, comments and repeated headers.
    fn record(&self, line: &str, row: &[ListCell], is_first: bool) -> Option<ImportRecord> {
        let layout = &self.layout;
        let (name, password) = (text_at(row, layout.account), text_at(row, layout.password));
        // in the first column, a password or a name may begin with `#`
        let has_hash =
            line.trim_start().starts_with('#') && (layout.account == 0 || name.is_empty());
        let is_header = layout.header.as_ref().is_some_and(|names| *names == column_names(row));
        // ends a block of code in Markdown
        let is_fence = line.trim() == "```";
        if filled(row) == 0 || is_header || is_fence || has_hash && address(name).is_none() {
            return None;
        }
        // a bare name may be a password in the wrong column, and a line with another separator may
        // be one valid address that begins with the password
        let is_safe = self.domains.is_account(name) && !name.contains([',', ';', '|']);
        let shown = address(name).filter(|_| is_safe);
        let refuse = |why: &str| Some(refused(shown.as_ref(), why));
        if has_hash {
            return refuse(
                "the line begins with #: remove that, or put the account in quotation marks",
            );
        }
        if let Err(why) = self.check_cells(row) {
            return refuse(why);
        }
        if is_first && layout.header.is_none() && !name.contains('@') && has_column_name(row) {
            return refuse("it may be a header: begin the list with the line \"account,password\"");
        }
        match self.account(row) {
            Err(why) => refuse(why),
            Ok(_) if password.is_empty() => refuse("it has no password"),
            Ok(jid) => Some(ImportRecord::Account {
                jid: jid.as_str().to_owned(),
                password: Some(password.to_owned()),
            }),
        }
    }

    /// Checks that the cells of a row are where the layout expects them.
    fn check_cells(&self, row: &[ListCell]) -> Result<(), &'static str> {
        let layout = &self.layout;
        let last = layout.account.max(layout.password).max(layout.domain.unwrap_or(0));
        let is_damaged = |(at, cell): (usize, &ListCell)| match cell.quoting {
            Quoting::Open => at <= last,
            Quoting::Followed => at == layout.account || at == layout.password,
            Quoting::None | Quoting::Closed => false,
        };
        if row.iter().enumerate().any(is_damaged) {
            return Err("it has a stray quotation mark: write a value that has one as \"a\"\"b\"");
        }
        let width = layout.header.as_ref().map_or(last + 1, Vec::len);
        let further = row.get(width..).unwrap_or_default();
        // where other lines have more columns, the empty one may be that of the password
        let is_wide = filled(further) > 0 || layout.has_wide_lines && !further.is_empty();
        match (is_wide, layout.delimiter, &layout.header) {
            // without a mark for an empty cell, the values after it move to the left
            (false, ' ', Some(_)) if row.len() < width && row.len() > 1 => {
                Err("it has fewer values than the header: write \"\" for an empty one")
            }
            (false, ..) => Ok(()),
            (true, ' ', _) => {
                Err("it has too many words: put a password with spaces in quotation marks")
            }
            (true, _, Some(_)) => Err(
                "it has more columns than the header: put a value that has the separator in quotation marks",
            ),
            (true, _, None) => Err(
                "it has more than two columns: put a password that has the separator in quotation marks, or add a header",
            ),
        }
    }

    fn account(&self, row: &[ListCell]) -> Result<BareJid, &'static str> {
        let layout = &self.layout;
        let (name, password) = (text_at(row, layout.account).trim(), text_at(row, layout.password));
        let invalid = match filled(row) {
            1 if password.is_empty() => {
                "it is not an account and a password, separated as in the other lines"
            }
            _ => "its account is not a valid address",
        };
        if name.is_empty() {
            return Err("it has no account");
        }
        if self.domains.is_account(password)
            && !self.domains.is_account(name)
            && layout.header.is_none()
        {
            return Err("its columns are in another order than in the other lines");
        }
        let own_domain = layout.domain.map(|at| text_at(row, at)).filter(|text| !text.is_empty());
        let jid = match (name.contains('@'), own_domain, self.domains.default) {
            (true, ..) => address(name),
            (false, Some(domain), _) => address(&format!("{name}@{domain}")),
            (false, None, Some(domain)) => BareJid::of_account(name, domain).ok(),
            (false, None, None) if name.contains(' ') || password.is_empty() => None,
            (false, None, None) => return Err("its account has no domain: name one with --domain"),
        };
        // with another separator, the whole line may be a valid name
        let jid = jid
            .filter(|_| !password.is_empty() || !name.contains([',', ';', '|']))
            .ok_or(invalid)?;
        match self.domains.is_account(jid.as_str()) {
            true => Ok(jid),
            false => Err("the domain of its account is not served here"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::tests::describe_records;

    fn records(text: &[u8], domain: Option<&str>) -> Vec<String> {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), text).expect("writable");
        let domain = domain.map(|name| Domain::parse(name).expect("a domain"));
        describe_records(|sink| read(file.path(), &["im".into()], domain.as_ref(), sink))
    }

    const TWO: [&str; 2] = ["romeo@im \"wherefore, art\"", "juliet@im \"x\""];

    #[test]
    fn account_lists_are_read_as_people_save_them() {
        for text in [
            "romeo@im,\"wherefore, art\"\njuliet@im,x\n",
            "romeo@im , \"wherefore, art\" \rjuliet@im, x \r",
            "\u{feff}account;password\r\nromeo@im;wherefore, art\r\njuliet@im;x",
            "romeo@im  \"wherefore, art\"\n\njuliet@im\tx\n",
            "ROMEO@im:wherefore, art\n# gone\njuliet@im:x\n\x1a",
            "account;name;password\nromeo@im;Romeo;wherefore, art\njuliet@im;;x",
            " Initial Password |E-Mail|JID\nwherefore, art|r@mail.example|romeo@im\nx||juliet@im",
            "wherefore, art;romeo@im\nx;juliet@im",
            "Staff, May\n\n;;\nAccount;Password;\nromeo@im;wherefore, art;\n;;\nAccount;Password;\njuliet@im;x;",
            "sep=;\nromeo@im;wherefore, art\njuliet@im;x",
            "\tromeo@im\twherefore, art\t\n\tjuliet@im\tx\t",
            "Account and password list\nromeo@im \"wherefore, art\"\njuliet@im x",
            "Name\tJID\tPassword\nRomeo M\tromeo@im\twherefore, art\nJuliet C\tjuliet@im\tx",
            "By admin@im today\nName | JID | Password\nR M | romeo@im | wherefore, art\nJ | juliet@im | x",
            "Konto;Geheim\nromeo@im;wherefore, art\njuliet@im;x",
            "user;host;password\nromeo;im;wherefore, art\njuliet;im;x",
            "account;note;password\nromeo@im;\"two\n\nlines\";wherefore, art\njuliet@im;\"a\" b;x",
            "account;password;note\nromeo@im;wherefore, art;\"stray\njuliet@im;x;stray\"",
        ] {
            assert_eq!(records(text.as_bytes(), None), TWO, "{text}");
        }
        let text =
            "\u{feff}Account\tPassword\tNote\r\nromeo@im\twherefore, art\t1\r\njuliet@im\tx\t\r\n";
        let utf_16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(records(&utf_16, None), TWO);
    }

    #[test]
    fn account_lists_may_have_names_without_a_domain() {
        for text in [
            "romeo;wherefore, art\njuliet@im;x",
            "Name\tLogin\tPassword\nRomeo M\tromeo\twherefore, art\nJuliet C\tjuliet\tx",
            "Staff list\nromeo,\"wherefore, art\"\njuliet, x",
            "Name,Password,Login\nRomeo Montague,\"wherefore, art\",romeo\nJuliet Capulet,x,juliet",
        ] {
            assert_eq!(records(text.as_bytes(), Some("im")), TWO, "{text}");
        }
    }

    #[test]
    fn account_lists_keep_the_characters_of_passwords() {
        let found =
            records(b"a@im,\" x \"\nb@im,x\"y\nc@im,\"\"\"x\"\nd@im,p@ss.word\ne@im,#a b;c", None);
        let expected = [" x ", "x\"y", "\"x", "p@ss.word", "#a b;c"].iter().zip('a'..);
        let expected: Vec<_> = expected.map(|(text, name)| format!("{name}@im {text:?}")).collect();
        assert_eq!(found, expected);
    }

    #[test]
    fn faulty_line_of_an_account_list_is_named_without_its_password() {
        for (line, cause) in [
            (&b"b@im"[..], "b@im: it has no password"),
            (b"b@im,\"hunter2", "stray quotation mark"),
            (b"b@im,\"hunter\"2", "stray quotation mark"),
            (b"b@im,Bert,hunter2", "more than two columns"),
            (b"b@im hunter2 horse", "separated as in the other lines"),
            (b"b@im;hunter2", "separated as in the other lines"),
            (b"hunter2;b@im", "separated as in the other lines"),
            (b"hunter2,b@im", "another order"),
            (b"x@hunter2,b", "not served here"),
            (b"hunter2,b", "--domain"),
            (b"b im,hunter2", "not a valid address"),
            (b",hunter2", "no account"),
            (b"A@im,hunter2", "line 1 has the same account"),
            (b"#b@im,hunter2", "begins with #"),
            (b"b@im,hunter2\xe4", "UTF-8"),
        ] {
            let found = records(&[b"a@im,1\r\n\r\n", line, b"\r\nc@im,3\r\n"].concat(), None);
            let [first, fault, last] = &found[..] else { panic!("{found:?}") };
            assert_eq!([first, last], ["a@im \"1\"", "c@im \"3\""]);
            let is_named = fault.starts_with("line 3: ") && fault.contains(cause);
            assert!(is_named && !fault.contains("hunter"), "{cause}: {fault}");
        }
    }

    #[test]
    fn account_list_whose_header_has_no_password_creates_no_account() {
        for (text, domain) in [
            ("account,name\na@im,Anna\nb@im,Bert", None),
            ("Name,E-Mail\nAnna,a@im", None),
            ("Staff\nMitarbeiter;Nachname\na@im;Meier", None),
            ("jid\tpassword_hash\na@im\t5f4dcc3b", None),
            ("user group\na@im sales", None),
            ("login,Full name\na,Anna\nb,Bert", Some("im")),
        ] {
            let found = records(text.as_bytes(), domain);
            let is_refused = matches!(&found[..], [it] if it.contains("no column with passwords"));
            assert!(is_refused, "{text}: {found:?}");
        }
    }

    #[test]
    fn account_list_with_unclear_columns_creates_no_account() {
        for (text, cause) in [
            ("a@im,Anna,1\nb@im,Bert,2\nc@im,Carl", "more than two columns"),
            ("Anna Berg\ta@im\t1", "more than two columns"),
            ("a@im,,Anna", "more than two columns"),
            ("a@im correct horse battery", "too many words"),
            ("account,password,password\na@im,1,2", "several columns"),
            ("account,password\na@im,1,2", "more columns than the header"),
            ("account,password,name\na@im,,Anna", "no password"),
            ("Mitarbeiter,Passwort", "may be a header"),
        ] {
            let found = records(text.as_bytes(), Some("im"));
            assert!(matches!(&found[..], [fault] if fault.contains(cause)), "{text}: {found:?}");
        }
    }
}
