//! Unusable certificates are reported by `jabiru check` and `jabiru status`, in metrics and in the
//! log.

use jabiru_host::fs;
use jabiru_simulator::simulated;
use rcgen::{CertificateParams, KeyPair};
use time::{Duration, OffsetDateTime};

use crate::run_command;
use crate::support::{Nodes, wait_for};

#[test]
fn expired_certificate_is_reported() {
    simulated!();
    let mut nodes = Nodes::prepare(1, "");
    let node = &mut nodes.list[0];
    let names = ["localhost", "other.localhost", "conference.localhost"].map(str::to_owned);
    let mut params = CertificateParams::new(names.to_vec()).expect("names");
    params.not_before = OffsetDateTime::now_utc() - Duration::days(90);
    params.not_after = OffsetDateTime::now_utc() - Duration::days(1);
    let key = KeyPair::generate().expect("a key");
    let expired = params.self_signed(&key).expect("signed").pem();
    fs::write(node.folder.join("cert.pem"), expired).expect("writable");
    fs::write(node.folder.join("key.pem"), key.serialize_pem()).expect("writable");
    let tls = crate::support::tls();
    node.configure(&format!("{:?}", tls.join("cert.pem")), "'cert.pem'");
    node.configure(&format!("{:?}", tls.join("key.pem")), "'key.pem'");

    let config = node.folder.join("jabiru.toml");
    let config = config.to_str().expect("text");
    let (exit, text) = run_command(&["check", "-c", config], "");
    assert_eq!(exit, 0, "the node can start: {text}");
    assert!(text.contains("cert.pem expired on") && text.contains("not all is well"), "{text}");

    node.start();
    let (exit, text) = run_command(&["status", "--socket", &node.socket()], "");
    assert_eq!(exit, 1, "{text}");
    assert!(text.contains("n0: the certificate ") && text.contains("renew it"), "{text}");
    let seconds_left = || {
        let metrics = node.http("/metrics");
        let line = metrics.lines().find(|one| one.starts_with("jabiru_certificate_seconds_left{"));
        line.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).expect("a sample")
    };
    assert!((-86_500.0..-86_300.0).contains(&seconds_left()), "{}", seconds_left());
    wait_for("the expiry is logged", || node.log().contains("and clients refuse it"));
    assert_eq!(node.log().matches("and clients refuse it").count(), 1, "logged only once");

    // the warnings end when the certificate is replaced
    for file in ["cert.pem", "key.pem"] {
        fs::copy(tls.join(file), node.folder.join(file)).expect("writable");
    }
    wait_for("the new certificate is loaded", || {
        run_command(&["status", "--socket", &node.socket()], "").0 == 0
    });
    assert!(seconds_left() > 86_400.0);
}

#[test]
fn missing_certificate_for_chat_rooms_is_reported() {
    simulated!();
    let nodes = Nodes::prepare(1, "");
    let config = nodes.list[0].folder.join("jabiru.toml");
    let config = config.to_str().expect("text");
    let (exit, text) = run_command(
        &[
            "check",
            "-c",
            config,
            "--set",
            "s2s_manager.enabled=true",
            "--set",
            "s2s.listen=['127.0.0.1:0']",
        ],
        "",
    );
    assert_eq!(exit, 0, "{text}");
    assert!(text.contains("is not valid for conference.localhost"), "{text}");
}
