//! Accounts in external services: a directory, an HTTP service, an issuer of tokens, and a program.
//! The services accept, refuse, are slow, send invalid answers, fail and recover.

mod answers;
mod groups;
mod issuer;
mod scripted_directory;
mod service;
mod slapd;

use std::io::{Read, Write};
use std::path::Path;
use std::thread;

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jabiru::accounts::auth::{AuthAnswer, AuthOperation, AuthServices, DirectorySearch, config};
use jabiru::xmpp::jid::{BareJid, Domain};
use jabiru_host::fs;
use jabiru_host::net::blocking::TcpListener;
use jabiru_simulator::simulated;
use serde_json::json;

use self::service::{Behavior, HttpService};
use self::slapd::Slapd;
use crate::support::raw::{HEADER, Raw};
use crate::support::slix::Slix;
use crate::support::{self, Node, Nodes, run, temp_file, tempdir, wait_for};

/// Tries to log in. Returns the name of the last element that the client receives.
fn log_in(node: &Node, name: &str, password: &str) -> String {
    let mut raw = Raw::direct(node);
    raw.send(HEADER.as_bytes());
    raw.read_until("</stream:features>");
    let plain = STANDARD.encode(format!("\0{name}\0{password}"));
    let sasl = "urn:ietf:params:xml:ns:xmpp-sasl";
    raw.send(format!("<auth xmlns='{sasl}' mechanism='PLAIN'>{plain}</auth>").as_bytes());
    let received = raw.read_until("/>");
    let last = received.rsplit('<').find(|tag| !tag.starts_with('/')).unwrap_or_default();
    last.split([' ', '/', '>']).next().unwrap_or_default().to_owned()
}

const SUCCESS: &str = "success";
const NOT_AUTHORIZED: &str = "not-authorized";
const TEMPORARY_FAILURE: &str = "temporary-auth-failure";

#[track_caller]
fn check(node: &Node, name: &str, password: &str, expected: &str) {
    assert_eq!(log_in(node, name, password), expected, "{name} {password}");
}

/// The notes of `jabiru status`.
fn notes(node: &Node) -> String {
    node.status().unwrap_or_default()["notes"].to_string()
}

/// A client that is available.
fn online(node: &Node, name: &str, password: &str) -> Raw {
    let mut raw = Raw::direct(node);
    raw.bind(name, password, "x");
    raw.send(b"<presence/>");
    raw.read_until("<presence");
    raw
}

fn send_chat(from: &mut Raw, to: &str) {
    let message = format!("<message to='{to}' type='chat'><body>hello</body></message>");
    from.send(message.as_bytes());
}

#[test]
fn ldap_accounts_log_in_on_all_nodes() {
    let people = [("romeo", "r0m30"), ("juliet", "j0l13t"), ("nurse", "n0rs3"), ("paris", "p4r1s")];
    let mut slapd = Slapd::start(&people, &["romeo", "juliet", "nurse"]);
    let secret = temp_file();
    fs::write(secret.path(), "searches\n").expect("writable");
    // nothing listens at the first server
    let extra = format!(
        "[[auth]]\ndomains = ['localhost']\nown_accounts = ['bot']\ntimeout = '20s'\n[auth.ldap]\n\
         servers = ['ldap://localhost:{}', 'ldap://localhost:{}']\nca_file = {:?}\n\
         bind_dn = 'cn=jabiru,dc=company'\npassword_file = {:?}\nbase = 'ou=people,dc=company'\n\
         group_base = 'ou=groups,dc=company'\ngroup_filter = '(&(cn=chat)(member={{dn}}))'",
        support::free_port(),
        slapd.port,
        support::tls().join("ca.pem"),
        secret.path(),
    );
    let mut nodes = Nodes::start_with(3, &extra);
    let [one, two, three] = &nodes.list[..] else { panic!("three nodes") };
    check(one, "romeo", "r0m30", SUCCESS);
    check(two, "romeo", "wrong", NOT_AUTHORIZED);
    check(three, "nobody", "r0m30", NOT_AUTHORIZED);
    check(one, "paris", "p4r1s", NOT_AUTHORIZED);
    check(one, "romeo", "", NOT_AUTHORIZED);
    for name in ["*", "r*", "romeo)(uid=*"] {
        check(two, name, "r0m30", NOT_AUTHORIZED);
    }

    // slixmpp, and an account of this server besides those in the directory
    let mut slix = Slix::start();
    slix.connect("juliet", two, "starttls", "juliet@localhost", "j0l13t", "-");
    slix.wait_for("juliet mechanism PLAIN");
    slix.wait_for("juliet online");
    one.jabiru(&["user", "add", "bot@localhost"], "b0t");
    check(three, "bot", "b0t", SUCCESS);
    let refused = run(&["user", "add", "new@localhost", "--socket", &one.socket()], "x");
    let refused = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(refused.contains("are managed by another service (LDAP)"), "{refused}");

    // the nurse has never logged in, so messages for her are stored
    let mut romeo = online(one, "romeo", "r0m30");
    send_chat(&mut romeo, "nurse@localhost");
    send_chat(&mut romeo, "nobody@localhost");
    let returned = romeo.read_until("</message>");
    assert!(returned.contains("from='nobody@localhost'"), "{returned}");
    assert!(returned.contains("<service-unavailable"), "{returned}");
    let mut nurse = Raw::direct(three);
    nurse.bind("nurse", "n0rs3", "x");
    nurse.send(b"<presence/>");
    nurse.read_until("<body>hello</body>");

    // a new password is valid at once, and the old one no longer
    slapd.set_password("romeo", "new");
    check(two, "romeo", "new", SUCCESS);
    check(three, "romeo", "r0m30", NOT_AUTHORIZED);

    // users who have logged in before can log in while the directory is down, also if a node is
    // killed
    slapd.stop();
    check(three, "romeo", "new", SUCCESS);
    check(two, "paris", "p4r1s", TEMPORARY_FAILURE);
    assert!(two.log().contains("the authentication service has not answered"), "{}", two.log());
    nodes.list[0].kill();
    let [_, two, three] = &nodes.list[..] else { panic!("three nodes") };
    check(two, "romeo", "new", SUCCESS);
    check(three, "nurse", "n0rs3", SUCCESS);
    slapd.run();
    wait_for("the directory is asked again", || log_in(two, "romeo", "wrong") == NOT_AUTHORIZED);

    let config = two.folder.join("jabiru.toml");
    let args = ["check", "-c", config.to_str().expect("text"), "login", "romeo@localhost"];
    let output = support::succeed(&args, "new");
    assert!(output.starts_with("romeo@localhost may log in (asked: LDAP"), "{output}");
    assert_eq!(run(&args, "wrong").status.code(), Some(1));
}

#[test]
fn ldap_failover_and_groups() {
    let slapd = Slapd::start(&[("romeo", "r0m30"), ("nurse", "n0rs3")], &["romeo", "nurse"]);
    // the first closes each connection, the second sends invalid data, and the third never answers
    let listen = || TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = |listener: &TcpListener| listener.local_addr().expect("an address").port();
    let (closing, invalid, silent) = (listen(), listen(), listen());
    let bad = [port(&closing), port(&invalid), port(&silent)];
    thread::spawn(move || closing.incoming().for_each(drop));
    thread::spawn(move || {
        for mut tcp in invalid.incoming().map_while(Result::ok) {
            let _ = tcp.write_all("HTTP/1.1 400 Bad Request\r\n".repeat(9).as_bytes());
            let _ = tcp.read_to_end(&mut Vec::new());
        }
    });
    let section = |ports: &[u16], timeout: &str| {
        let servers = ports.iter().map(|port| format!("ldap://127.0.0.1:{port}")).collect();
        let ldap = config::LdapConfig {
            servers,
            start_tls: false,
            base: "dc=company".into(),
            bind_dn: "cn=root,dc=company".into(),
            password_file: Some(slapd.file("root.password")),
            ..Default::default()
        };
        let timeout = timeout.parse().expect("a duration");
        config::Config { ldap: Some(ldap), timeout, ..Default::default() }
    };
    let domain: Domain = "localhost".parse().expect("a domain");
    let romeo = BareJid::parse("romeo@localhost").expect("an address");
    let directories = |ports: &[u16], timeout: &str| {
        let sections = [section(ports, timeout)];
        AuthServices::new(&sections, std::slice::from_ref(&domain)).expect("a directory")
    };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        for port in bad {
            let failing = directories(&[port], "300ms");
            let answer = failing
                .for_account(&romeo)
                .expect("a service")
                .ask(&romeo, AuthOperation::Exists)
                .await;
            assert!(answer.is_err(), "{answer:?}");
        }
        let all = directories(&[&bad[..], &[slapd.port]].concat(), "12s");
        let directory = all.for_account(&romeo).expect("a service");
        let answer = directory.ask(&romeo, AuthOperation::LogIn("r0m30")).await;
        assert_eq!(answer, Ok(AuthAnswer::Yes));
        let search = |filter: &str, attribute: &str| DirectorySearch {
            base: String::new(),
            filter: filter.into(),
            attributes: vec![attribute.into()],
        };
        let groups = directory.search(&search("(objectClass=groupOfNames)", "member")).await;
        let groups = groups.expect("found");
        let members = &groups[0].attributes["member"];
        assert_eq!(
            members,
            &["romeo", "nurse"].map(|name| format!("uid={name},ou=people,dc=company"))
        );
        let people = directory.search(&search("(objectClass=person)", "uid")).await.expect("found");
        let accounts = people.iter().flat_map(|entry| directory.accounts_of(entry, &domain));
        let mut accounts: Vec<_> = accounts.map(|account| account.to_string()).collect();
        accounts.sort();
        assert_eq!(accounts, ["nurse@localhost", "romeo@localhost"]);
    });
}

#[test]
fn ldap_certificate_without_names_can_be_pinned() {
    let mut slapd = Slapd::start(&[("romeo", "r0m30")], &["romeo"]);
    let folder = slapd.file("");
    let openssl = |words: &str| {
        let mut command = std::process::Command::new("openssl");
        support::deadline::succeed(command.current_dir(&folder).args(words.split(' ')), "");
    };
    // one that is an authority itself, and one without extensions from that authority
    let new_key = "req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    openssl(&format!("{new_key} -x509 -subj /CN=own -keyout own.key -out own.pem"));
    openssl(&format!("{new_key} -subj /CN=dc1 -keyout plain.key -out plain.csr"));
    openssl("x509 -req -in plain.csr -CA own.pem -CAkey own.key -out plain.pem");
    let romeo = BareJid::parse("romeo@localhost").expect("an address");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    for (name, other) in [("own", "plain"), ("plain", "own")] {
        slapd.restart_with(|config| {
            let rest: Vec<&str> = config.lines().filter(|line| !line.starts_with("TLS")).collect();
            let path = folder.join(name).display().to_string();
            format!(
                "TLSCertificateFile {path}.pem\nTLSCertificateKeyFile {path}.key\n{}\n",
                rest.join("\n")
            )
        });
        let ask = |trusted: &str| {
            let section = slapd.section().replace("ldap.start_tls = false", "");
            let text = format!(
                "timeout = '20s'\n{section}ldap.ca_file = {:?}",
                folder.join(format!("{trusted}.pem"))
            );
            let section: config::Config = toml::from_str(&text).expect("a section");
            let services = AuthServices::new(&[section], &["localhost".parse().expect("a domain")]);
            let services = services.expect("a directory");
            let service = services.for_account(&romeo).expect("a service");
            runtime.block_on(service.ask(&romeo, AuthOperation::LogIn("r0m30")))
        };
        assert_eq!(ask(name), Ok(AuthAnswer::Yes), "{name}");
        let error = ask(other).expect_err("another certificate").to_string();
        assert!(error.contains("own certificate into ca_file"), "{error}");
    }
}

#[test]
fn http_service_outage_spares_known_accounts() {
    simulated!();
    let known = [("romeo@localhost", "r0m30"), ("juliet@localhost", "j0l13t")];
    let service = HttpService::start(&known);
    let secret = temp_file();
    fs::write(secret.path(), "s3cret").expect("writable");
    let extra = format!(
        "[[auth]]\ncache_time = '0s'\noutage_time = '1h'\n\
         [auth.http]\nurl = 'http://127.0.0.1:{}/accounts'\nsecret_file = {:?}",
        service.port,
        secret.path()
    );
    let nodes = Nodes::start_with(1, &extra);
    let node = &nodes.list[0];
    check(node, "romeo", "r0m30", SUCCESS);
    check(node, "romeo", "wrong", NOT_AUTHORIZED);
    check(node, "nobody", "r0m30", NOT_AUTHORIZED);
    for behavior in [Behavior::NoResponse, Behavior::InvalidResponse, Behavior::Disconnect] {
        service.set(behavior);
        check(node, "juliet", "j0l13t", TEMPORARY_FAILURE);
        check(node, "romeo", "r0m30", SUCCESS);
        service.set(Behavior::Normal);
        wait_for("the service is asked again", || log_in(node, "juliet", "j0l13t") == SUCCESS);
        node.jabiru(&["user", "password", "juliet@localhost"], "j0l13t");
    }

    // an operator creates an account, which the service stores
    node.jabiru(&["user", "add", "nurse@localhost"], "n0rs3");
    check(node, "nurse", "n0rs3", SUCCESS);
    assert_eq!(service.count("register"), 1);

    // a login token is no longer accepted when the service does not know the account any more
    let token = {
        let mut raw = Raw::direct(node);
        let token_request = "<user-agent id='phone'/><request-token xmlns='urn:xmpp:fast:0' \
                      mechanism='HT-SHA-256-NONE'/>";
        raw.send_sasl2(("PLAIN", b"\0romeo\0r0m30"), token_request);
        let received = raw.read_until("</success>");
        let token = received.split_once(" token='").expect("a token").1;
        token.split('\'').next().expect("a token").to_owned()
    };
    let log_in_with_token = || {
        let mut raw = Raw::direct(node);
        let fast = "<user-agent id='phone'/><fast xmlns='urn:xmpp:fast:0'/>";
        raw.send_fast_token("romeo", &token, fast);
        let features = raw.read_until("</stream:features>");
        raw.read_more_until_any(features, &["</success>", "</failure>"])
    };
    assert!(log_in_with_token().contains("<success"), "the token is accepted");
    service.state.lock().expect("no panic").accounts.remove("romeo@localhost");
    let refused = log_in_with_token();
    assert!(refused.contains("<not-authorized"), "{refused}");
    service.set(Behavior::Disconnect);
    check(node, "romeo", "r0m30", TEMPORARY_FAILURE);
}

#[test]
fn external_program_of_ejabberd() {
    let accounts = tempdir();
    fs::write(accounts.path().join("romeo"), "r0:m3:0").expect("writable");
    let script =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/operator/external_accounts/accounts.py");
    let extra = format!(
        "[register]\nenabled = true\n[[auth]]\ncache_time = '0s'\n\
         program.processes_max = 1\nprogram.command = ['/usr/bin/env', 'python3', {script:?}, {:?}]",
        accounts.path()
    );
    let nodes = Nodes::start_with(1, &extra);
    let node = &nodes.list[0];
    // a new process may need longer than a client waits
    let can_log_in = || log_in(node, "romeo", "r0:m3:0") == SUCCESS;
    wait_for("the program has started", can_log_in);
    check(node, "romeo", "wrong", NOT_AUTHORIZED);
    for (password, logged) in [
        ("die", "the authentication program has exited"),
        ("hang", "killing the authentication program: it does not answer"),
        ("babble", "its answer is not understood"),
    ] {
        check(node, "romeo", password, TEMPORARY_FAILURE);
        wait_for(logged, || node.log().contains(logged));
        wait_for("another process has started", can_log_in);
    }

    // slixmpp registers an account and changes its password
    let mut slix = Slix::start();
    slix.send_command(&format!(
        "register juliet juliet@localhost balcony-scene {}",
        node.ports.direct
    ));
    slix.wait_for("juliet registered");
    slix.wait_for("juliet online");
    let stored = || fs::read_to_string(accounts.path().join("juliet")).unwrap_or_default();
    assert_eq!(stored(), "balcony-scene");
    slix.send_command("password juliet another-scene");
    slix.wait_for("juliet did");
    assert_eq!(stored(), "another-scene");
    node.jabiru(&["user", "remove", "juliet@localhost"], "");
    assert_eq!(stored(), "");
}

#[test]
fn jwt_is_accepted_as_password() {
    simulated!();
    let key = Ed25519KeyPair::generate_pkcs8(&aws_lc_rs::rand::SystemRandom::new()).expect("a key");
    let key = Ed25519KeyPair::from_pkcs8(key.as_ref()).expect("a key");
    let x = URL_SAFE_NO_PAD.encode(key.public_key());
    let keys = json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": "1", "x": x}]});
    let file = temp_file();
    fs::write(file.path(), keys.to_string()).expect("writable");
    let token = |account: &str, lifetime_seconds: i64| {
        let now = std::time::UNIX_EPOCH.elapsed().expect("after 1970").as_secs() as i64;
        let claims = json!({"sub": account, "aud": "xmpp", "exp": now + lifetime_seconds});
        let encode = |part: serde_json::Value| URL_SAFE_NO_PAD.encode(part.to_string());
        let signed = format!("{}.{}", encode(json!({"alg": "EdDSA", "kid": "1"})), encode(claims));
        let signature = URL_SAFE_NO_PAD.encode(key.sign(signed.as_bytes()));
        format!("{signed}.{signature}")
    };
    let extra = format!(
        "[[auth]]\n[auth.jwt]\nkey_file = {:?}\nalgorithms = ['EdDSA']\naudience = 'xmpp'",
        file.path()
    );
    let mut nodes = Nodes::start_with(3, &extra);
    nodes.list[0].kill();
    for node in &nodes.list[1..] {
        // the first login creates the account, whose home node may be the killed one
        let can_log_in = || log_in(node, "romeo", &token("romeo@localhost", 600)) == SUCCESS;
        wait_for("the token is accepted", can_log_in);
        check(node, "romeo", &token("juliet", 600), NOT_AUTHORIZED);
        check(node, "romeo", &token("romeo", -600), NOT_AUTHORIZED);
        check(node, "romeo", "r0m30", NOT_AUTHORIZED);
    }
}

#[test]
fn services_are_asked_by_any_node_while_one_is_killed() {
    let service = HttpService::start(&[("romeo@localhost", "r0m30")]);
    let secret = temp_file();
    fs::write(secret.path(), "s3cret").expect("writable");
    let accounts = tempdir();
    fs::write(accounts.path().join("romeo"), "r0m30").expect("writable");
    let script =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/operator/external_accounts/accounts.py");
    let http = format!(
        "http.url = 'http://127.0.0.1:{}/accounts'\nhttp.secret_file = {:?}",
        service.port,
        secret.path()
    );
    let program =
        format!("program.command = ['/usr/bin/env', 'python3', {script:?}, {:?}]", accounts.path());
    for section in [http, program] {
        let extra = format!("[[auth]]\ncache_time = '0s'\n{section}");
        let mut nodes = Nodes::start_with(3, &extra);
        nodes.list[0].kill();
        for node in &nodes.list[1..] {
            // a new program may need longer than a client waits
            wait_for("the service has answered", || log_in(node, "romeo", "r0m30") == SUCCESS);
            check(node, "romeo", "wrong", NOT_AUTHORIZED);
        }
    }
}
