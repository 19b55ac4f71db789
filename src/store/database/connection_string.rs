//! The two forms of libpq's connection strings: a URL, and `keyword=value` pairs (the manual of
//! PostgreSQL 18, §32.1.1). The driver's parser knows few of the parameters.
//!
//! An error names a parameter but no value, which could be a part of the password.
//!
//! Unlike libpq, a node reads no `PG…` variables and no files in the home directory, but it does read
//! `passfile`. Of several hosts it always uses the primary. It looks for the host name only in the subject
//! alternative names of a certificate, and not at all if `sslrootcert` is the server's own certificate.

use std::collections::BTreeMap;

use zeroize::Zeroizing;

const DEFAULT_PORT: u16 = 5432;

/// Where the packages of Debian and Red Hat have the server's socket.
const DEFAULT_HOST: &str = "/var/run/postgresql";

const EXPECTED: &str = "expected postgres://USER@HOST:PORT,HOST:PORT/DATABASE?NAME=VALUE, in which \
    special characters are written as %40, or host=HOST user=USER dbname=DATABASE";

/// The values that a parameter may have.
enum Values {
    Any,
    Number,
    OneOf(&'static [&'static str]),
    /// None, with advice.
    Unsupported(&'static str),
}

fn values_of(name: &str) -> Option<Values> {
    use Values::{Any, Number, OneOf, Unsupported};
    Some(match name {
        "host" | "hostaddr" | "port" | "dbname" | "user" | "password" | "passfile" | "options" => {
            Any
        }
        "application_name" | "fallback_application_name" | "require_auth" => Any,
        "sslrootcert" | "sslcert" | "sslkey" | "sslcrl" => Any,
        "connect_timeout" | "tcp_user_timeout" | "keepalives" | "keepalives_idle" => Number,
        "keepalives_interval" | "keepalives_count" | "keepalives_retries" => Number,
        "sslmode" => OneOf(&["disable", "allow", "prefer", "require", "verify-ca", "verify-full"]),
        "ssl" => OneOf(&["true"]),
        "requiressl" | "sslsni" => OneOf(&["0", "1"]),
        "sslnegotiation" => OneOf(&["postgres", "direct"]),
        "sslcertmode" => OneOf(&["disable", "allow"]),
        "channel_binding" => OneOf(&["disable", "prefer", "require"]),
        "ssl_min_protocol_version" => OneOf(&["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"]),
        "ssl_max_protocol_version" => OneOf(&["TLSv1.2", "TLSv1.3"]),
        // these change nothing: a node speaks UTF-8 and protocol 3.0 with the one primary, without
        // Kerberos and compression
        "client_encoding" | "krbsrvname" | "gsslib" | "gssdelegation" | "sslcompression" => Any,
        "target_session_attrs" => {
            OneOf(&["any", "read-write", "primary", "prefer-standby", "read-only"])
        }
        "load_balance_hosts" => OneOf(&["disable", "random"]),
        "gssencmode" => OneOf(&["disable", "prefer"]),
        "min_protocol_version" => OneOf(&["3.0"]),
        "max_protocol_version" => OneOf(&["3.0", "3.2", "latest"]),
        "replication" => OneOf(&["0", "false", "off", "no"]),
        "service" => Unsupported("copy the parameters of the service into url_file"),
        "sslpassword" => Unsupported("write the key without a password, with `openssl pkey`"),
        "sslcrldir" => Unsupported("join the lists in one file, and name it in sslcrl"),
        "requirepeer" | "sslkeylogfile" => Unsupported("leave it out"),
        "scram_client_key"
        | "scram_server_key"
        | "oauth_issuer"
        | "oauth_client_id"
        | "oauth_client_secret"
        | "oauth_scope" => Unsupported("log in with a password or a certificate"),
        _ => return None,
    })
}

/// The parameters of a connection string, with valid values.
#[derive(Default)]
pub(super) struct ConnectionString {
    parameters: BTreeMap<String, Zeroizing<String>>,
    /// Whether the last parameter was the password, so that an unknown name may be its rest.
    is_after_password: bool,
}

/// One server of a connection string.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HostEntry {
    /// A name, an address, or the folder of a Unix socket.
    pub(super) host: String,
    /// The address to connect to, in place of those of `host`.
    pub(super) address: Option<std::net::IpAddr>,
    pub(super) port: u16,
}

/// Decodes `%40`. A `%` without two digits stands for itself.
fn decode(text: &str) -> Result<String, String> {
    let mut parts = text.split('%');
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        let code = part.get(..2).filter(|code| !code.starts_with('+'));
        let byte = code.and_then(|code| u8::from_str_radix(code, 16).ok());
        bytes.push(byte.unwrap_or(b'%'));
        bytes.extend(part.bytes().skip(if byte.is_some() { 2 } else { 0 }));
    }
    String::from_utf8(bytes).map_err(|_| EXPECTED.into())
}

/// Reads up to the first character that `is_end` and has no backslash before it. Also returns the
/// text after that character, if there is one.
fn unescape_until(text: &str, is_end: impl Fn(char) -> bool) -> (String, Option<&str>) {
    let mut value = String::new();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => value.extend(characters.next()),
            _ if is_end(character) => return (value, Some(characters.as_str())),
            _ => value.push(character),
        }
    }
    (value, None)
}

/// The password in a line of a `passfile`, if that is for this host, port, database and user.
pub(super) fn password_in_line(mut line: &str, wanted: [&str; 4]) -> Option<Zeroizing<String>> {
    for wanted in wanted {
        let (field, rest) = unescape_until(line, |character| character == ':');
        line = rest.filter(|_| field == wanted || line.starts_with("*:"))?;
    }
    Some(Zeroizing::new(unescape_until(line, |character| character == ':').0))
}

impl ConnectionString {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let mut parsed = Self::default();
        match text.strip_prefix("postgres://").or_else(|| text.strip_prefix("postgresql://")) {
            Some(url) => parsed.read_url(url)?,
            None => parsed.read_pairs(text)?,
        }
        Ok(parsed)
    }

    /// The value of a parameter. An empty one is not set.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.parameters.get(name).map(|value| value.as_str()).filter(|value| !value.is_empty())
    }

    /// The value of a numeric parameter. Zero and less stand for the default.
    pub(super) fn positive(&self, name: &str) -> Option<u32> {
        self.get(name)?.parse().ok().filter(|number| *number > 0)
    }

    pub(super) fn hosts(&self) -> Result<Vec<HostEntry>, String> {
        let list = |name| Vec::from_iter(self.get(name).into_iter().flat_map(|all| all.split(',')));
        let [hosts, addresses, ports] = ["host", "hostaddr", "port"].map(list);
        let count = hosts.len().max(addresses.len()).max(1);
        if !hosts.is_empty() && !addresses.is_empty() && hosts.len() != addresses.len() {
            return Err("hostaddr: expected one for each host".into());
        }
        if ports.len() > 1 && ports.len() != count {
            return Err("port: expected one, or one for each host".into());
        }
        let entry = |at: usize| {
            let [host, address, port] =
                [hosts.get(at), addresses.get(at), ports.get(at).or(ports.first())]
                    .map(|text| text.map(|text| text.trim()).filter(|text| !text.is_empty()));
            let host = host.or(address).unwrap_or(DEFAULT_HOST).to_owned();
            let address = address.map(str::parse).transpose();
            let port = port.map_or(Ok(DEFAULT_PORT), str::parse);
            Ok(HostEntry {
                host,
                address: address.map_err(|_| "hostaddr: expected an IP address")?,
                port: port.map_err(|_| "port: expected a number up to 65535")?,
            })
        };
        (0..count).map(entry).collect()
    }

    fn set(&mut self, name: &str, value: String) -> Result<(), String> {
        let mut value = Zeroizing::new(value);
        let is_word = name.bytes().all(|byte| byte.is_ascii_alphabetic() || b"_-".contains(&byte));
        match values_of(name) {
            None if self.is_after_password => {
                return Err("the parameter after password is unknown".into());
            }
            None if is_word => return Err(format!("the parameter {name} is unknown")),
            None => return Err(EXPECTED.into()),
            Some(_) if value.is_empty() => {}
            Some(Values::Number) if value.parse::<i64>().is_err() => {
                return Err(format!("{name}: expected a number"));
            }
            Some(Values::Any | Values::Number) => {}
            Some(Values::OneOf(all)) => {
                let known = all.iter().find(|one| one.eq_ignore_ascii_case(&value));
                let expected = || format!("{name}: the supported values are {}", all.join(", "));
                *value = known.ok_or_else(expected)?.to_string();
            }
            Some(Values::Unsupported(advice)) => {
                return Err(format!("{name} is not supported: {advice}"));
            }
        }
        self.is_after_password = name == "password";
        self.parameters.insert(name.to_owned(), value);
        Ok(())
    }

    fn read_pairs(&mut self, mut text: &str) -> Result<(), String> {
        loop {
            let (name, rest) = text.split_once('=').ok_or(EXPECTED)?;
            let rest = rest.trim_start();
            let (value, rest) = if let Some(quoted) = rest.strip_prefix('\'') {
                let (value, rest) = unescape_until(quoted, |character| character == '\'');
                (value, Some(rest.ok_or("a quotation mark is not closed")?))
            } else {
                unescape_until(rest, char::is_whitespace)
            };
            self.set(name.trim(), value)?;
            text = rest.unwrap_or_default();
            if text.is_empty() {
                return Ok(());
            }
        }
    }

    fn read_url(&mut self, url: &str) -> Result<(), String> {
        // a password may have a `?`, and a parameter an `@`
        let is_query = |at: &usize| {
            url[at + 1..].split_once('=').is_some_and(|(name, _)| values_of(name).is_some())
        };
        let query = url.match_indices('?').map(|(at, _)| at).find(is_query);
        let (login, rest) = match url[..query.unwrap_or(url.len())].split_once('@') {
            // the rest of the password would be taken for the host
            Some((_, rest)) if rest.contains('@') => return Err(EXPECTED.into()),
            Some((login, _)) => (login, &url[login.len() + 1..]),
            None => ("", url),
        };
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (servers, database) = rest.split_once('/').unwrap_or((rest, ""));
        for (name, value) in [("password", password), ("user", user), ("dbname", database)] {
            self.set(name, decode(value)?)?;
        }
        let mut hosts = Vec::new();
        let mut ports = Vec::new();
        for server in servers.split_terminator(',') {
            let parts = server.rsplit_once(':').filter(|_| !server.ends_with(']'));
            let (host, port) = parts.unwrap_or((server, ""));
            hosts.extend((!host.is_empty()).then_some(decode(host.trim_matches(['[', ']']))?));
            ports.push(decode(port)?);
        }
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').ok_or(EXPECTED)?;
            match (decode(name)?.as_str(), decode(value)?) {
                // unlike in libpq, a further host is added, as the driver and SQLAlchemy do it
                ("host", host) => hosts.push(host),
                ("port", port) if ports.len() < hosts.len() => ports.push(port),
                ("port", port) => ports = vec![port],
                (name, value) => self.set(name, value)?,
            }
        }
        self.set("host", hosts.join(","))?;
        self.set("port", ports.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// User, password, database and servers.
    fn read(text: &str) -> Result<String, String> {
        let parsed = ConnectionString::parse(text)?;
        let login = ["user", "password", "dbname"].map(|name| parsed.get(name).unwrap_or("-"));
        let hosts = parsed.hosts()?.into_iter().map(|one| format!("|{} {}", one.host, one.port));
        Ok(login.join("|") + &String::from_iter(hosts))
    }

    #[test]
    fn connection_strings_have_the_forms_of_libpq() {
        for (text, expected) in [
            ("postgresql://", "-|-|-|/var/run/postgresql 5432"),
            ("postgres://u@a,b:6432,[::1],[::2]:7/d", "u|-|d|a 5432|b 6432|::1 5432|::2 7"),
            ("postgres://u%40x:%C3%B6/?:50%@a?port=7", "u@x|ö/?:50%|-|a 7"),
            ("postgres://a/d?user=u@x&password=p@ss&", "u@x|p@ss|d|a 5432"),
            ("postgres://u@%2Frun/d", "u|-|d|/run 5432"),
            ("postgres://u@:7/d?host=/cloudsql/a:b:c", "u|-|d|/cloudsql/a:b:c 7"),
            ("postgres:///d?host=a,b&port=7,8", "-|-|d|a 7|b 8"),
            ("postgres://u@/d?host=a&port=7&host=b&port=8", "u|-|d|a 7|b 8"),
            (r"host = a,b  port=7 password='it\'s \\ x' user=u\ v", r"u v|it's \ x|-|a 7|b 7"),
            ("hostaddr=192.0.2.1 password='' dbname=d", "-|-|d|192.0.2.1 5432"),
        ] {
            assert_eq!(read(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn refusal_names_the_parameter_and_no_part_of_the_password() {
        for (text, words) in [
            ("", "expected postgres://"),
            ("mysql://a:hush@b/c?d=e", "expected postgres://"),
            ("postgres://a:b@hush@c/d", "%40"),
            ("postgres://a:hush", "port: "),
            ("postgres://a:hush@b/c?pgbouncer=true", "pgbouncer is unknown"),
            ("postgres://b/c?password=a&hush=1", "after password"),
            ("password=a hush", "expected postgres://"),
            ("password='hush", "not closed"),
            ("sslmode=hush", "sslmode: "),
            ("gssencmode=require", "gssencmode: "),
            ("sslpassword=hush", "sslpassword is not supported"),
            ("connect_timeout=hush", "connect_timeout: "),
            ("host=a,b,c port=1,2", "port: "),
            ("hostaddr=hush", "hostaddr: "),
        ] {
            let error = read(text).expect_err(text);
            assert!(error.contains(words) && !error.contains("hush"), "{text}: {error}");
        }
    }
}
