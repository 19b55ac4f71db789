//! Commands `check dns`, `check s2s`, `check login` and `check groups`: connect from this machine
//! to another server, or to an external authentication service, and show the result. They work
//! without a running node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use jabiru_accounts::auth::{AuthAnswer, AuthOperation, AuthServices};
use jabiru_admin::acme;
use jabiru_features::shared_groups::definition::MEMBERS_MAX;
use jabiru_features::shared_groups::directory_reader::read_groups;
use jabiru_net::ack::AckSupport;
use jabiru_net::outbox::Outbox;
use jabiru_net::peer_certificate::Roots;
use jabiru_net::peer_tls::PeerTlsInfo;
use jabiru_net::tls::Certificates;
use jabiru_s2s::manager::connector::{
    NegotiatedS2sStream, NegotiationOutcome, S2sConnectStep, S2sConnector,
};
use jabiru_s2s::manager::dane::{DaneResult, Tlsa};
use jabiru_s2s::manager::endpoint::S2sEndpoint;
use jabiru_s2s::manager::link_error::S2sLinkError;
use jabiru_s2s::manager::resolver::S2sResolver;
use jabiru_s2s::manager::trust::Trust;
use jabiru_s2s::negotiation::S2sProof;
use jabiru_s2s::negotiation::outgoing::{S2sPurpose, S2sStreamError};
use jabiru_util::error_chain::error_chain;
use jabiru_util::supervision::spawn;
use jabiru_util::terminal::single_line;
use jabiru_xmpp::domain_pair::DomainPair;
use jabiru_xmpp::jid::{BareJid, Domain};
use rustls::pki_types::CertificateDer;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::cli::node::PasswordArgs;
use crate::cli::{Exit, check_turn};
use crate::config::Config;
use crate::server::startup_checks;

/// Time limit for ending the stream and closing the connection. This is an unmeasured default.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(2);

/// Capacity of the queue of progress messages that wait to be printed. If the queue is full,
/// further messages are dropped. This is an unmeasured default. Connecting to one host produces
/// about six messages.
const STEPS_MAX: usize = 256;

/// Arguments of `jabiru check`.
#[derive(Debug, Args)]
pub struct CheckArgs {
    #[command(subcommand)]
    pub(super) command: Option<CheckCommand>,
}

/// Subcommands of `jabiru check`.
#[derive(Debug, Subcommand)]
pub enum CheckCommand {
    /// Show where the servers of a domain are, according to DNS or the configuration.
    Dns {
        /// The domain of the other server.
        domain: String,
    },
    /// Connect to the server of a domain, and show each step and the server's certificate.
    S2s {
        /// The domain of the other server.
        domain: String,
        /// The local domain from which to connect. Default: the first domain in the configuration.
        #[arg(long, value_name = "DOMAIN")]
        from: Option<String>,
    },
    /// Check an account's password with its external authentication service or directory
    /// (`[[auth]]`).
    Login(PasswordArgs),
    /// Read the shared groups from the LDAP directory (`[directory_groups]`) and show them. Nothing
    /// is changed.
    Groups,
    /// Try the STUN and TURN servers for calls (`[[xep.external_services]]`) as a client would, with
    /// credentials like those that clients get.
    Turn(check_turn::TurnArgs),
}

/// Asks the external authentication service that is responsible for the account whether the
/// password is right, and prints the answer.
fn check_login(args: &PasswordArgs, config: &Config) -> Exit {
    let Ok(account) = BareJid::parse(&args.account) else {
        eprintln!("jabiru: {:?} is not an account: expected user@domain", args.account);
        return Exit::Usage;
    };
    let services = match AuthServices::new(&config.auth, &config.domains()) {
        Ok(services) => services,
        Err(error) => return report_failure(&error),
    };
    let Some(service) = services.for_account(&account) else {
        eprintln!("jabiru: {account}: no section [[auth]] is for this account");
        return Exit::Usage;
    };
    let password = match args.read_existing_password() {
        Ok(password) => password,
        Err(exit) => return exit,
    };
    let runtime = match jabiru_host::runtime::current_thread().build() {
        Ok(runtime) => runtime,
        Err(error) => return report_failure(&error),
    };
    let (answer, started) =
        (service.ask_first(&account, AuthOperation::LogIn(&password)), Instant::now());
    let answer = runtime.block_on(answer);
    let (name, millis) = (service.name(), started.elapsed().as_millis());
    match answer {
        Ok(AuthAnswer::Yes) => {
            println!("{account} may log in (asked: {name}, {millis} ms)");
            Exit::Done
        }
        Ok(AuthAnswer::Unknown) => {
            eprintln!("jabiru: {account}: there is no such account (asked: {name})");
            Exit::Failed
        }
        Ok(AuthAnswer::No | AuthAnswer::Unsupported) => {
            eprintln!("jabiru: {account}: the password or token is refused (asked: {name})");
            Exit::Failed
        }
        Err(error) => report_failure(&error),
    }
}

/// Reads the shared groups from the LDAP directory, and prints them. Nothing is changed.
fn check_groups(config: &Config) -> Exit {
    if !config.directory_groups.is_on() {
        eprintln!("jabiru: directory_groups.filter is empty: no groups of a directory are read");
        return Exit::Usage;
    }
    let services = match AuthServices::new(&config.auth, &config.domains()) {
        Ok(services) => services,
        Err(error) => return report_failure(&error),
    };
    let runtime = match jabiru_host::runtime::current_thread().build() {
        Ok(runtime) => runtime,
        Err(error) => return report_failure(&error),
    };
    let reading = match runtime.block_on(read_groups(&config.directory_groups, &services)) {
        Ok(reading) => reading,
        Err(error) => return report_failure(&error),
    };
    for (name, group) in &reading.groups {
        let members: Vec<&str> = group.accounts.keys().map(BareJid::as_str).collect();
        println!("{}: {} members: {}", single_line(name), members.len(), members.join(", "));
    }
    for name in &reading.oversized {
        eprintln!("jabiru: {name}: it has more than {MEMBERS_MAX} members, and is left out");
    }
    for omission in &reading.omissions {
        eprintln!("jabiru: {omission}");
    }
    if !reading.failures.is_empty() {
        reading.failures.values().for_each(|error| eprintln!("jabiru: {error}"));
        return Exit::Failed;
    }
    if reading.groups.is_empty() {
        eprintln!("jabiru: directory_groups.filter finds no group below directory_groups.base");
        return Exit::Failed;
    }
    Exit::Done
}

/// Runs the check and prints each step.
pub fn run_check(command: &CheckCommand, config: Config) -> Exit {
    let domain = match command {
        CheckCommand::Login(args) => return check_login(args, &config),
        CheckCommand::Groups => return check_groups(&config),
        CheckCommand::Turn(args) => return check_turn::run(args, &config),
        CheckCommand::Dns { domain } | CheckCommand::S2s { domain, .. } => domain,
    };
    let Ok(theirs) = Domain::parse(domain) else {
        eprintln!("jabiru: {domain:?} is not a domain");
        return Exit::Usage;
    };
    let runtime = match jabiru_host::runtime::current_thread().build() {
        Ok(runtime) => runtime,
        Err(error) => return report_failure(&error),
    };
    let result = runtime.block_on(async {
        match command {
            CheckCommand::Dns { .. } => check_dns(&config, &theirs).await,
            CheckCommand::S2s { from, .. } => check_s2s(config, theirs, from.as_deref()).await,
            CheckCommand::Login(_) | CheckCommand::Groups | CheckCommand::Turn(_) => Ok(()),
        }
    });
    match result {
        Ok(()) => Exit::Done,
        Err(error) => {
            eprintln!("jabiru: {error:#}");
            Exit::Failed
        }
    }
}

async fn check_dns(config: &Config, theirs: &Domain) -> anyhow::Result<()> {
    let settings = s2s_config(config)?;
    let resolver = S2sResolver::new(&settings)?;
    if settings.hosts.contains_key(theirs.as_str()) {
        println!("{theirs}: its address is in the configuration ([s2s_manager.hosts])");
    }
    let endpoints = resolver.endpoints(theirs).await?;
    let mut is_reachable = false;
    for endpoint in &endpoints {
        match resolver.addresses(theirs, endpoint).await {
            Ok(addresses) => {
                is_reachable = true;
                println!("{}", describe_addresses(endpoint, &addresses));
                match resolver.tlsa_records(theirs, endpoint).await {
                    Ok(_) if !settings.dane => {}
                    Ok(records) => print_dane_status(endpoint, &records),
                    Err(error) => {
                        println!("  its TLSA records: {}", single_line(&error_chain(&error)))
                    }
                }
            }
            Err(error) => println!("{endpoint}: {}", single_line(&error_chain(&error))),
        }
    }
    match is_reachable {
        true => Ok(()),
        false => Err(anyhow::anyhow!("{theirs}: no address of its server was found")),
    }
}

async fn check_s2s(config: Config, theirs: Domain, from: Option<&str>) -> anyhow::Result<()> {
    let domains = config.domains();
    let ours = match from {
        Some(from) => domains.iter().find(|domain| domain.as_str() == from),
        None => domains.first(),
    };
    let ours =
        ours.ok_or_else(|| anyhow::anyhow!("{from:?} is not a domain of this service"))?.clone();
    let own = config.by_domain(|domain, own| (*domain == ours).then(|| s2s_config(own)));
    let settings = own.into_values().flatten().next().unwrap_or_else(|| s2s_config(&config))?;
    let policy = settings.policy(&theirs);
    let policy = policy.ok_or_else(|| anyhow::anyhow!("{theirs}: the configuration forbids it"))?;
    let limit = settings.queue_time_max.get();
    let resolver = Arc::new(S2sResolver::new(&settings)?);
    let roots = Roots::read(&settings.roots)?;
    println!("{} authorities are trusted", roots.count());
    let acme_folder = acme::folder(&config.acme, &config.server.data_dir);
    let certificates = Arc::new(Certificates::read_with_acme(config.tls.clone(), acme_folder)?);
    let server_only = certificates.certificate_for(ours.as_str());
    let server_only =
        server_only.filter(|(_, certificate)| !allows_client_authentication(certificate));
    let serves =
        Arc::new(move |domain: &str| domains.iter().any(|served| served.as_str() == domain));
    let trust = Trust::new(
        settings,
        certificates,
        startup_checks::read_keyring(&config)?,
        roots,
        serves,
        config.s2s.limits().stanza_bytes_max,
        None,
    );
    let (step_sender, steps) = mpsc::channel(STEPS_MAX);
    let pair = DomainPair { ours, theirs: theirs.clone() };
    let connector = S2sConnector {
        trust: Arc::clone(&trust),
        resolver,
        pair,
        policy,
        purpose: S2sPurpose::Stanzas,
        resume: None,
        steps: Some(step_sender),
    };
    let started = Instant::now();
    let printer = spawn(print_steps(steps, trust, theirs.clone(), started));
    let result = timeout(limit, connector.connect::<()>()).await;
    drop(connector);
    printer.await?;
    let may_be_refused = match &result {
        Ok(Ok(stream)) => {
            matches!(stream.outcome, NegotiationOutcome::Authenticated(S2sProof::Dialback, _))
        }
        Ok(Err(error)) => matches!(
            error,
            S2sLinkError::Stream(S2sStreamError::ClosedByPeer(_) | S2sStreamError::AuthRefused(_))
                | S2sLinkError::Tls(_)
                | S2sLinkError::ConnectionLost
        ),
        Err(_) => false,
    };
    if let Some((path, _)) = server_only.filter(|_| may_be_refused) {
        println!(
            "not authenticated by certificate; the probable cause: our certificate {} is not for client authentication, like those \
             of Let's Encrypt. ejabberd before 25.07 and some other servers refuse it. The other \
             server needs an upgrade or dialback (mod_s2s_dialback), or this one a certificate \
             with that purpose",
            path.display()
        );
    }
    let stream = result.map_err(|_| anyhow::anyhow!("no connection after {limit:?}"))??;
    let NegotiatedS2sStream { mut connection, outcome, .. } = stream;
    if let NegotiationOutcome::Authenticated(proof, acks) = outcome {
        let millis = started.elapsed().as_millis();
        println!("{millis} ms: it has authenticated this server, by {}", proof.word());
        let acks = if acks == AckSupport::Offered { ", and are acknowledged" } else { "" };
        println!("{theirs}: stanzas may be sent{acks}");
    }
    let outbox = Outbox::new(0);
    outbox.finish("</stream:stream>".into());
    let _ = timeout(CLOSE_TIME_MAX, connection.write_to_end(&outbox)).await;
    let _ = timeout(CLOSE_TIME_MAX, connection.shutdown()).await;
    Ok(())
}

async fn print_steps(
    mut steps: mpsc::Receiver<S2sConnectStep>,
    trust: Arc<Trust>,
    theirs: Domain,
    started: Instant,
) {
    while let Some(step) = steps.recv().await {
        let millis = started.elapsed().as_millis();
        match step {
            S2sConnectStep::Addresses(endpoint, addresses) => {
                println!("{}", describe_addresses(&endpoint, &addresses))
            }
            S2sConnectStep::TlsaRecords(records) => print_tlsa_records(&records),
            S2sConnectStep::DaneChecked(result) => match result {
                DaneResult::NoRecords => {}
                DaneResult::EndEntityMatch => {
                    println!("  a TLSA record names it: no authority needs to sign it")
                }
                DaneResult::ChainMatch => println!("  it is as a TLSA record wants it"),
                DaneResult::NoMatch => println!("  it is not as any of the TLSA records wants it"),
            },
            S2sConnectStep::Connected(address) => println!("{millis} ms: connected with {address}"),
            S2sConnectStep::Secured(secured) => {
                println!("{millis} ms: {} {}", secured.version, secured.cipher);
                print_certificates(&trust, &secured, &theirs);
            }
            S2sConnectStep::Failed(endpoint, error) => {
                println!("{endpoint}: {}", single_line(&error_chain(&error)))
            }
            S2sConnectStep::Slow(endpoint) => {
                println!("{millis} ms: {endpoint} has not answered yet: trying the next as well")
            }
        }
    }
}

fn print_certificates(trust: &Trust, secured: &PeerTlsInfo, theirs: &Domain) {
    for certificate in secured.chain.iter() {
        println!("  {}", describe_certificate(certificate));
    }
    // TLSA records may decide otherwise, which the next line then says
    let verdict = match trust.verify_certificate(secured, theirs) {
        Ok(()) => format!("certificate accepted for {theirs}"),
        Err(error) => format!("certificate not accepted for {theirs}: {}", error_chain(&error)),
    };
    println!("  by the trusted authorities: {verdict}");
}

/// Whether a certificate may be shown by the side that opens a connection (RFC 5280 §4.2.1.12).
fn allows_client_authentication(certificate: &CertificateDer<'_>) -> bool {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return true };
    let purposes = parsed.extended_key_usage().ok().flatten();
    purposes.is_none_or(|purposes| purposes.value.client_auth)
}

/// Describes a certificate in one line: its subject, alternative names, issuer and expiry date.
fn describe_certificate(certificate: &CertificateDer<'_>) -> String {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else {
        return "a certificate that cannot be read".to_owned();
    };
    let names = parsed.subject_alternative_name().ok().flatten();
    let names: Vec<String> = names
        .map(|names| names.value.general_names.iter().map(ToString::to_string).collect())
        .unwrap_or_default();
    let until = parsed.validity().not_after;
    let text = format!(
        "{} [{}], signed by {}, until {until}",
        parsed.subject(),
        names.join(", "),
        parsed.issuer()
    );
    // the other server chooses the names, and a terminal would obey control characters
    single_line(&text).into_owned()
}

/// Prints the TLSA records of another server (DANE), and says whether these records are used.
/// Records without DNSSEC are ignored.
fn print_dane_status(endpoint: &S2sEndpoint, records: &[Tlsa]) {
    let what = match (endpoint.is_dnssec_proved, records.is_empty()) {
        (false, _) => "DNSSEC does not protect its address in DNS: TLSA records are ignored",
        (true, true) => {
            "protected by DNSSEC, without TLSA records: certificates are checked as usual"
        }
        (true, false) => "protected by DNSSEC, with these TLSA records",
    };
    println!("  {what}");
    print_tlsa_records(records);
}

fn print_tlsa_records(records: &[Tlsa]) {
    records.iter().for_each(|record| println!("  TLSA {}", record.description()));
}

fn describe_addresses(endpoint: &S2sEndpoint, addresses: &[std::net::SocketAddr]) -> String {
    let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    format!("{endpoint}: {}", addresses.join(", "))
}

fn s2s_config(config: &Config) -> anyhow::Result<jabiru_s2s::manager::config::Config> {
    let settings = config.s2s_manager.clone().normalised();
    settings.map_err(|(key, text)| anyhow::anyhow!("{key}: {text:?} is not a domain"))
}

fn report_failure(error: &dyn std::error::Error) -> Exit {
    eprintln!("jabiru: {}", error_chain(error));
    Exit::Failed
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;

    #[test]
    fn certificate_cannot_control_the_terminal() {
        let key = KeyPair::generate().expect("a key");
        let mut certificate = CertificateParams::default();
        certificate.distinguished_name.push(DnType::CommonName, "\u{1b}[2J\nb.example");
        let certificate = certificate.self_signed(&key).expect("signed");
        let text = describe_certificate(certificate.der());
        assert!(text.contains(" [2J b.example"), "{text}");
    }
}
