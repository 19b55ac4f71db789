//! Many users log in at once, each with twenty contacts.
//!
//! `cargo bench --bench storm` uses three nodes; `-- 1` one. Clients use SCRAM-SHA-256 with
//! remembered keys over plain TCP: with TLS, the clients in this process would take as much CPU
//! time as the server.

#![allow(clippy::disallowed_methods, reason = "only the product must use `jabiru_host`")]

#[path = "../tests/support/mod.rs"]
mod support;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jabiru::sasl::hash::HashFunction;
use support::raw::HEADER;
use support::{Node, Nodes};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// Number of users.
const USERS: usize = 1_000;

/// Half the number of a user's contacts, which are the users with the next higher and the next
/// lower numbers.
const NEIGHBOURS: usize = 10;

/// Clients that log in at a time.
const CONCURRENT_LOGINS: usize = 64;

/// How often all users log in.
const STORMS: usize = 5;

const PASSWORD: &str = "secret";

/// Salted passwords by salt: what a client remembers from its last login.
type SaltedPasswords = Arc<Mutex<HashMap<Vec<u8>, Vec<u8>>>>;

struct Client {
    tcp: TcpStream,
    received: String,
}

impl Client {
    async fn send(&mut self, xml: &str) -> io::Result<()> {
        self.tcp.write_all(xml.as_bytes()).await
    }

    /// Returns everything that arrives up to the text `end`. Fails if `end` does not arrive.
    async fn read_until(&mut self, end: &str) -> io::Result<String> {
        let mut buffer = [0; 16_384];
        loop {
            if let Some(at) = self.received.find(end) {
                let rest = self.received.split_off(at + end.len());
                return Ok(std::mem::replace(&mut self.received, rest));
            }
            let read = tokio::time::timeout(Duration::from_secs(60), self.tcp.read(&mut buffer));
            match read.await?? {
                0 => return Err(io::Error::other(format!("closed: {}", self.received))),
                count => self.received += &String::from_utf8_lossy(&buffer[..count]),
            }
        }
    }

    /// Waits for both texts, in any order, and discards everything up to them.
    async fn read_until_both(&mut self, texts: [&str; 2]) -> io::Result<()> {
        let mut all = String::new();
        while !texts.iter().all(|text| all.contains(text)) {
            all += &self.read_until(">").await?;
        }
        Ok(())
    }

    /// Logs in, fetches the roster and sends presence.
    async fn go_online(
        address: SocketAddr,
        user: &str,
        salted_passwords: &SaltedPasswords,
    ) -> io::Result<Client> {
        let tcp = TcpStream::connect(address).await?;
        tcp.set_nodelay(true)?;
        let mut client = Client { tcp, received: String::new() };
        client.log_in(user, salted_passwords).await?;
        client.send("<iq type='get' id='r'><query xmlns='jabber:iq:roster'/></iq>").await?;
        client.send("<presence/>").await?;
        let own_presence = format!("<presence from='{user}@localhost/storm'");
        client.read_until_both(["id='r'", &own_presence]).await?;
        Ok(client)
    }

    async fn log_in(&mut self, user: &str, salted_passwords: &SaltedPasswords) -> io::Result<()> {
        let sasl = "urn:ietf:params:xml:ns:xmpp-sasl";
        self.send(HEADER).await?;
        self.read_until("</stream:features>").await?;
        let bare = format!("n={user},r=abcdef");
        let first = STANDARD.encode(format!("n,,{bare}"));
        self.send(&format!("<auth xmlns='{sasl}' mechanism='SCRAM-SHA-256'>{first}</auth>"))
            .await?;
        let received = self.read_until("</challenge>").await?;
        let inside =
            received.trim_end_matches("</challenge>").rsplit('>').next().unwrap_or_default();
        let challenge = STANDARD.decode(inside).map_err(io::Error::other)?;
        let challenge = String::from_utf8_lossy(&challenge).into_owned();
        let field = |name: &str| {
            let mut fields = challenge.split(',');
            fields.find_map(|field| field.strip_prefix(name)).unwrap_or_default().to_owned()
        };
        let salt = STANDARD.decode(field("s=")).map_err(io::Error::other)?;
        let cached = salted_passwords.lock().expect("no panic").get(&salt).cloned();
        let salted = match cached {
            Some(salted) => salted,
            None => {
                let iterations = field("i=").parse().map_err(io::Error::other)?;
                let salted = HashFunction::Sha256.pbkdf2(PASSWORD.as_bytes(), &salt, iterations);
                salted_passwords.lock().expect("no panic").insert(salt, salted.clone());
                salted
            }
        };
        let client_key = HashFunction::Sha256.hmac(&salted, b"Client Key");
        let without_proof = format!("c=biws,r={}", field("r="));
        let signed = format!("{bare},{challenge},{without_proof}");
        let signature =
            HashFunction::Sha256.hmac(&HashFunction::Sha256.digest(&client_key), signed.as_bytes());
        let proof: Vec<u8> = client_key.iter().zip(signature).map(|(a, b)| a ^ b).collect();
        let last = STANDARD.encode(format!("{without_proof},p={}", STANDARD.encode(proof)));
        self.send(&format!("<response xmlns='{sasl}'>{last}</response>")).await?;
        self.read_until("</success>").await?;
        self.send(HEADER).await?;
        self.read_until("</stream:features>").await?;
        let bind = "urn:ietf:params:xml:ns:xmpp-bind";
        self.send(&format!(
            "<iq type='set' id='b'><bind xmlns='{bind}'><resource>storm</resource></bind></iq>"
        ))
        .await?;
        self.read_until("</iq>").await.map(drop)
    }

    /// Sends subscription stanzas of this type to all contacts.
    async fn send_subscriptions(&mut self, contacts: &[String], kind: &str) -> io::Result<()> {
        for contact in contacts {
            self.send(&format!("<presence to='{contact}@localhost' type='{kind}'/>")).await?;
        }
        self.send("<iq type='get' id='done'><query xmlns='jabber:iq:roster'/></iq>").await?;
        self.read_until("id='done'").await.map(drop)
    }
}

fn name(at: usize) -> String {
    format!("s{}", at % USERS)
}

fn contacts(at: usize) -> Vec<String> {
    (1..=NEIGHBOURS).flat_map(|step| [name(at + step), name(at + USERS - step)]).collect()
}

fn addresses(nodes: &Nodes) -> Vec<SocketAddr> {
    let address = |node: &Node| SocketAddr::from(([127, 0, 0, 1], node.ports.plain));
    nodes.list.iter().map(address).collect()
}

/// Logs all users in. Returns the clients with the time that each login took.
async fn storm(
    addresses: &[SocketAddr],
    salted_passwords: &SaltedPasswords,
) -> Vec<(Client, Duration)> {
    let permits = Arc::new(Semaphore::new(CONCURRENT_LOGINS));
    let mut logins = JoinSet::new();
    for at in 0..USERS {
        let (permits, salted_passwords) = (Arc::clone(&permits), Arc::clone(salted_passwords));
        let address = addresses[at % addresses.len()];
        logins.spawn(async move {
            let _permit = permits.acquire().await.expect("the semaphore is open");
            let begin = Instant::now();
            let client = Client::go_online(address, &name(at), &salted_passwords)
                .await
                .expect("the login succeeds");
            (client, begin.elapsed())
        });
    }
    logins.join_all().await
}

async fn send_all_subscriptions(
    addresses: &[SocketAddr],
    salted_passwords: &SaltedPasswords,
    kind: &'static str,
) {
    let mut tasks = JoinSet::new();
    for at in 0..USERS {
        let (address, salted_passwords) =
            (addresses[at % addresses.len()], Arc::clone(salted_passwords));
        tasks.spawn(async move {
            let mut client = Client::go_online(address, &name(at), &salted_passwords)
                .await
                .expect("the login succeeds");
            client
                .send_subscriptions(&contacts(at), kind)
                .await
                .expect("the subscriptions are processed");
        });
    }
    tasks.join_all().await;
}

fn run(count: usize) {
    let mut nodes = Nodes::prepare(count, "");
    for node in &mut nodes.list {
        node.configure("[c2s]", "[c2s]\nrequire_tls = false");
        node.start();
    }
    nodes.wait_until_all_agree();
    let file = nodes.folder.path().join("password");
    std::fs::write(&file, PASSWORD).expect("writable");
    let list = &nodes.list;
    std::thread::scope(|scope| {
        for worker in 0..4 {
            let file = &file;
            scope.spawn(move || {
                for at in (worker..USERS).step_by(4) {
                    let jid = format!("{}@localhost", name(at));
                    let node = &list[at % list.len()];
                    let file = format!("--password-file={}", file.display());
                    node.jabiru(&["user", "add", &jid, &file], "");
                }
            });
        }
    });
    let addresses = addresses(&nodes);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let salted_passwords = SaltedPasswords::default();
    runtime.block_on(async {
        send_all_subscriptions(&addresses, &salted_passwords, "subscribed").await;
        send_all_subscriptions(&addresses, &salted_passwords, "subscribe").await;
    });
    nodes.wait_until_all_agree();
    let mut rates = Vec::new();
    let mut times = Vec::new();
    for _ in 0..STORMS {
        support::wait_for("all sessions have ended", || {
            list.iter().all(|node| node.sessions().is_empty())
        });
        let begin = Instant::now();
        let clients = runtime.block_on(storm(&addresses, &salted_passwords));
        rates.push(USERS as f64 / begin.elapsed().as_secs_f64());
        times.extend(clients.iter().map(|(_, took)| *took));
    }
    rates.sort_by(f64::total_cmp);
    times.sort_unstable();
    let at = |share: f64| times[((times.len() - 1) as f64 * share) as usize];
    println!(
        "login storm, {count} nodes, {USERS} people with {} contacts: {:.0} a second \
         ({:.0} to {:.0}); one takes p50 {:.1?}, p99 {:.1?}",
        2 * NEIGHBOURS,
        rates[rates.len() / 2],
        rates[0],
        rates[rates.len() - 1],
        at(0.5),
        at(0.99)
    );
}

fn main() {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    let count = args.first().and_then(|text| text.parse().ok()).unwrap_or(3);
    rlimit::increase_nofile_limit(65_536).expect("the limit of open files can be raised");
    run(count);
}
