//! A real S3 server on loopback: SeaweedFS, which `scripts/test` installs from conda-forge.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use super::{STEP_TIME_MAX, free_port, tls, wait_for};

pub const BUCKET: &str = "files";
pub const ACCESS_KEY_ID: &str = "jabiru";
pub const SECRET_KEY: &str = "secret-key-of-the-test-bucket";

/// The server, with one bucket. It is killed when this is dropped.
pub struct S3Server {
    folder: TempDir,
    program: PathBuf,
    /// The ports that the tests do not use, as arguments.
    other_ports: Vec<String>,
    /// The port at which the objects can be seen without a signature.
    filer_port: u16,
    pub port: u16,
    /// The port with TLS, under the certificate of [`tls`].
    pub tls_port: u16,
    child: Option<Child>,
}

fn find_program() -> Option<PathBuf> {
    let installed = Path::new(env!("CARGO_MANIFEST_DIR")).join(".conda/bin/weed");
    let path = std::env::var_os("PATH").unwrap_or_default();
    let in_path = std::env::split_paths(&path).map(|folder| folder.join("weed"));
    let named = std::env::var_os("JABIRU_WEED").map(PathBuf::from);
    named.into_iter().chain([installed]).chain(in_path).find(|program| program.is_file())
}

impl S3Server {
    /// Starts the server and creates the bucket. `None`: the test is to be skipped, because this
    /// machine has no server and `JABIRU_WITHOUT_S3` is set.
    pub fn start() -> Option<S3Server> {
        let Some(program) = find_program() else {
            assert!(
                std::env::var_os("JABIRU_WITHOUT_S3").is_some(),
                "this test needs SeaweedFS (`weed`): scripts/test --setup installs it with \
                 micromamba, or set JABIRU_WITHOUT_S3=1 to skip the test"
            );
            eprintln!("not tested: this machine has no S3 server");
            return None;
        };
        super::require_real_host("an S3 server");
        let folder = tempfile::tempdir().expect("a folder");
        fs::write(folder.path().join("secret"), SECRET_KEY).expect("writable");
        let grpc = ["s3", "master", "volume", "filer"].map(|part| format!("{part}.port.grpc"));
        let names = grpc.iter().map(String::as_str).chain(["master.port", "volume.port"]);
        let mut server = S3Server {
            folder,
            program,
            other_ports: names.map(|name| format!("-{name}={}", free_port())).collect(),
            filer_port: free_port(),
            port: free_port(),
            tls_port: free_port(),
            child: None,
        };
        server.restart();
        wait_for("the bucket is created", || server.ask_filer("POST", "", b"").is_some());
        Some(server)
    }

    /// Starts the server again after [`S3Server::kill`], and waits until it listens.
    pub fn restart(&mut self) {
        let (folder, tls) = (self.folder.path(), tls());
        let log = fs::File::create(folder.join("log")).expect("writable");
        let paths = [
            ("filer.localSocket", folder.join("filer.sock")),
            ("s3.localSocket", folder.join("s3.sock")),
            ("s3.cert.file", tls.join("cert.pem")),
            ("s3.key.file", tls.join("key.pem")),
        ];
        let child = Command::new(&self.program)
            .args(["server", "-dir=.", "-ip=127.0.0.1", "-s3", "-s3.port.iceberg=0"])
            .args(["-master.telemetry=false", "-master.peers=none"])
            .args(["-master.volumeSizeLimitMB=256", "-volume.max=20", "-volume.minFreeSpace=0"])
            .arg(format!("-s3.port={}", self.port))
            .arg(format!("-s3.port.https={}", self.tls_port))
            .arg(format!("-filer.port={}", self.filer_port))
            .args(&self.other_ports)
            .args(paths.map(|(name, path)| format!("-{name}={}", path.display())))
            // the server waits ten seconds before it creates further volumes
            .env("WEED_MASTER_VOLUME_GROWTH_COPY_1", "1")
            .env("AWS_ACCESS_KEY_ID", ACCESS_KEY_ID)
            .env("AWS_SECRET_ACCESS_KEY", SECRET_KEY)
            .current_dir(folder)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn();
        self.child = Some(child.expect("the server starts"));
        let listens = |port| TcpStream::connect(("127.0.0.1", port)).is_ok();
        wait_for("the S3 server listens", || listens(self.port) && listens(self.tls_port));
    }

    /// Kills the server, as a crash would.
    pub fn kill(&mut self) {
        let mut child = self.child.take().expect("the server is running");
        child.kill().expect("a child process");
        child.wait().expect("an exit status");
    }

    /// The section `[upload.s3]` for this server.
    pub fn section(&self) -> String {
        format!(
            "[upload.s3]\nurl = \"http://127.0.0.1:{}/{BUCKET}\"\n\
             access_key_id = \"{ACCESS_KEY_ID}\"\nsecret_key_file = {:?}\n",
            self.port,
            self.folder.path().join("secret"),
        )
    }

    /// The names of the objects in the bucket, sorted.
    pub fn objects(&self) -> Vec<String> {
        let list = self.ask_filer("GET", "?limit=100000", b"").expect("a list");
        let list: serde_json::Value = serde_json::Deserializer::from_reader(list)
            .into_iter()
            .next()
            .expect("a body")
            .expect("JSON");
        let entries = list["Entries"].as_array().into_iter().flatten();
        let names = entries.filter_map(|entry| entry["FullPath"].as_str()?.rsplit('/').next());
        // the server keeps unfinished uploads in a hidden folder
        names.filter(|name| !name.starts_with('.')).map(str::to_owned).collect()
    }

    /// Stores an object.
    pub fn put(&self, name: &str, content: &[u8]) {
        wait_for("the object is stored", || self.ask_filer("PUT", name, content).is_some());
    }

    /// The body of the response, or `None` if the request has failed.
    fn ask_filer(&self, method: &str, name: &str, body: &[u8]) -> Option<impl Read> {
        let mut tcp = TcpStream::connect(("127.0.0.1", self.filer_port)).ok()?;
        tcp.set_read_timeout(Some(STEP_TIME_MAX)).ok()?;
        let head = format!(
            "{method} /buckets/{BUCKET}/{name} HTTP/1.0\r\nAccept: application/json\r\n\
             Content-Length: {}\r\n\r\n",
            body.len()
        );
        tcp.write_all(&[head.as_bytes(), body].concat()).ok()?;
        // the server may take ten seconds to close the connection, so the end is not awaited
        let mut response = BufReader::new(tcp);
        let mut lines = (&mut response).lines().map_while(Result::ok);
        let is_success = lines.next()?.split(' ').nth(1)?.starts_with('2');
        lines.find(String::is_empty)?;
        is_success.then_some(response)
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
        // the server makes these sockets, and no flag moves them
        for argument in &self.other_ports {
            if let Some((part, port)) = argument.split_once(".port.grpc=") {
                let _ = fs::remove_file(format!("/tmp/seaweedfs{part}-grpc-{port}.sock"));
            }
        }
        if std::thread::panicking() {
            let log = fs::read_to_string(self.folder.path().join("log")).unwrap_or_default();
            let last: Vec<&str> = log.lines().rev().take(20).collect();
            eprintln!("--- the last lines of the S3 server's log, reversed\n{}", last.join("\n"));
        }
    }
}
