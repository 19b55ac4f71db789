//! The forms of the URL, certificates of both sides, and secrets that are replaced.

use std::fs;
use std::path::Path;
use std::process::Command;

use jabiru_host::net::blocking::TcpListener;

use super::checks::{PASSWORD, check};
use super::*;
use crate::drain::run_command;
use crate::support::{deadline, wait_for};

/// Makes two authorities, and certificates as Cloud SQL has them: the server's has no host name.
const CERTIFICATES: &str = r#"set -e
new='openssl req -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256'
for ca in ca other; do $new -x509 -subj /CN=$ca -keyout $ca.key -out $ca.crt; done
sign() { file=$1 name=$2; shift 2
  $new -subj /CN=$name -keyout $file.key | openssl x509 -req -CA ca.crt -CAkey ca.key -out $file.crt "$@"; }
echo basicConstraints=CA:FALSE > extensions
sign server project:instance -extfile extensions
sign client certified
sign stranger stranger
printf '[ca]\ndefault_ca=ca\ndatabase=index\ncrlnumber=number\ndefault_md=sha256\n' > ca.cnf
touch index; echo 01 > number
ca='openssl ca -config ca.cnf -cert ca.crt -keyfile ca.key -crldays 1'
$ca -gencrl -out empty.crl; $ca -revoke server.crt; $ca -gencrl -out revoked.crl"#;

/// A server with the users `plain` and `certified`, whose certificates are in `folder`.
fn server_with_tls(folder: &Path) -> Postgres {
    deadline::succeed(Command::new("sh").args(["-c", CERTIFICATES]).current_dir(folder), "");
    let mut server = Postgres::start();
    server.sql(&format!("CREATE USER plain PASSWORD '{PASSWORD}'; CREATE USER certified"));
    server.sql("GRANT CREATE ON DATABASE postgres TO plain, certified");
    server.configure(
        "pg_hba.conf",
        "host all plain all scram-sha-256\nhostssl all certified all cert\n\
         host all certified all reject\nlocal all plain scram-sha-256\n",
    );
    for name in ["server.crt", "server.key", "ca.crt"] {
        server.configure(name, &fs::read_to_string(folder.join(name)).expect("readable"));
    }
    server.configure("postgresql.conf", "ssl = on\nssl_ca_file = 'ca.crt'\n");
    server.restart();
    server
}

#[test]
fn url_has_the_forms_and_the_parameters_of_libpq() {
    let nodes = Nodes::prepare(1, "[database]\n");
    let folder = &nodes.list[0].folder;
    let server = server_with_tls(folder);
    let port = server.port;
    let passfile = format!("*:*:*:other:wrong\n127.0.0.1:{port}:*:plain:{PASSWORD}\n");
    let sockets = server.socket_folder();
    let passfile = format!("{passfile}{sockets}:*:*:plain:{PASSWORD}\n");
    fs::write(folder.join("pgpass"), passfile).expect("writable");
    let url =
        |query: &str| format!("postgresql://plain:{PASSWORD}@127.0.0.1:{port}/postgres?{query}");
    let tls = |query: &str| url(&format!("sslmode=verify-ca&sslrootcert=ca.crt&{query}"));
    let pairs = |rest: &str| format!("port={port} dbname='postgres' {rest}");
    let works = "is created at the first start";
    for (url, words) in [
        (url("target_session_attrs=primary&gssencmode=disable&client_encoding=UTF8"), works),
        (url("connect_timeout=9&keepalives_count=3&sslmode=allow"), works),
        (pairs("hostaddr=127.0.0.1 user=plain passfile=pgpass"), works),
        (pairs(&format!("host={sockets} user=jabiru")), works),
        (pairs(&format!("host={sockets} user=plain passfile=pgpass")), works),
        (url("sslmode=require&sslrootcert=ca.crt&ssl_max_protocol_version=TLSv1.2"), works),
        (tls("require_auth=scram-sha-256&sslcrl=empty.crl"), works),
        (tls("user=certified&sslcert=client.crt&sslkey=client.key"), works),
        (tls("user=certified"), "requires a valid client certificate"),
        (tls("user=jabiru&require_auth=scram-sha-256"), "channel binding"),
        (tls("sslcert=client.crt&sslkey=missing"), "sslkey: cannot read"),
        (tls("sslcrl=revoked.crl"), "Revoked"),
        (tls("sslrootcert=other.crt"), "UnknownIssuer"),
        (tls("sslmode=verify-full"), "sslmode=verify-ca"),
        (tls("sslrootcert=system"), "needs the server's own authority"),
        (url("sslrootcert=system"), "UnknownIssuer"),
        (url("sslmode=require"), "in sslrootcert or ca_file"),
        (url("gssencmode=require"), "gssencmode: "),
        (url("sslmod=require"), "sslmod is unknown"),
    ] {
        let (has_passed, text) = check(&nodes, &[format!("url={url}")]);
        assert!(has_passed == (words == works) && text.contains(words), "{url}: {text}");
    }

    // PostgreSQL 17 and later want TLS at the first byte, with their name in ALPN
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("bound").port();
    let direct = format!("url={}", tls(&format!("sslnegotiation=direct&port={port}")));
    std::thread::scope(|scope| {
        scope.spawn(|| check(&nodes, &[direct]));
        let mut tcp = deadline::accept(&listener);
        drop(listener);
        let mut acceptor = rustls::server::Acceptor::default();
        acceptor.read_tls(&mut tcp).expect("readable");
        let accepted = acceptor.accept().ok().flatten().expect("the hello of TLS");
        assert!(accepted.client_hello().alpn().expect("ALPN").eq([b"postgresql"]));
    });
}

#[test]
fn password_and_client_certificate_are_replaced_while_the_node_runs() {
    let mut nodes = Nodes::prepare(1, "[database]\npassword_file = \"password\"\n# url");
    let folder = nodes.list[0].folder.clone();
    let mut server = server_with_tls(&folder);
    let tls = "sslmode=verify-ca sslrootcert=ca.crt sslcert=own.crt sslkey=own.key";
    let url =
        format!("url = 'host=127.0.0.1 port={} dbname=postgres user=plain {tls}'", server.port);
    nodes.list[0].configure("# url", &url);
    let write = |password: &str| fs::write(folder.join("password"), password).expect("writable");
    let install = |name: &str| {
        for end in ["crt", "key"] {
            let [from, to] = [name, "own"].map(|name| folder.join(name).with_extension(end));
            fs::copy(from, to).expect("writable");
        }
    };
    write(&format!("{PASSWORD}  \r\n"));
    install("stranger");
    start_all(&mut nodes);
    let node = &nodes.list[0];

    server.sql("ALTER USER plain PASSWORD 'second'");
    server.restart();
    wait_for("the node is locked out", || node.metric("jabiru_database_away") > 0.0);
    write("second");
    nodes.account("romeo", "secret");
    assert!(node.jabiru(&["reload"], "").contains("changed: the secret in "));
    assert!(node.jabiru(&["reload"], "").contains("nothing has changed"));
    write("");
    let (code, printed) = run_command(node, &["reload"]);
    assert!(code == 1 && printed.contains("password is empty"), "{printed}");

    install("client");
    server.configure("pg_ident.conf", "renewed certified plain\n");
    server.configure("pg_hba.conf", "hostssl all plain all cert map=renewed\n");
    server.restart();
    nodes.account("juliet", "secret");
}
