//! Reports the state of this process to the service manager, by the protocol of systemd:
//! `sd_notify(3)`.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

use jabiru_cluster::handle::Cluster;
use jabiru_host::process;
use jabiru_store::readiness::wait_until_joined;
use tracing::debug;

/// The environment variable with the address of the service manager's socket.
const SOCKET: &str = "NOTIFY_SOCKET";

/// Tells the service manager when startup is complete. That is when this node serves clients, or
/// when it turns out to need an operator's help.
///
/// In the second case, the service's status text shows the reason until this node serves clients.
pub(super) async fn report_start(cluster: Arc<Cluster>) {
    tokio::select! {
        () = wait_until_joined(&cluster) => {}
        () = cluster.readiness.wait_for_obstacle() => {
            report_waiting(&cluster.readiness.obstacle().unwrap_or_default());
            wait_until_joined(&cluster).await;
        }
    }
    notify("READY=1\nSTATUS=serves clients");
}

/// Reports that this node runs, but cannot serve clients yet.
pub(super) fn report_waiting(reason: &str) {
    notify(&format!("READY=1\nSTATUS=does not serve clients: {}", reason.replace('\n', " ")));
}

/// Reports that this node is stopping, and asks the service manager to wait up to `time_max` for it
/// to exit. This is needed because a long `[server] stop_time_max` can make the shutdown exceed the
/// service's `TimeoutStopSec`.
pub(super) fn report_stopping(time_max: Duration) {
    notify(&format!("STOPPING=1\nSTATUS=stops\nEXTEND_TIMEOUT_USEC={}", time_max.as_micros()));
}

fn notify(state: &str) {
    let Some(socket) = process::var_os(SOCKET) else { return };
    if let Err(error) = send(&socket, state) {
        debug!(%error, "cannot report the state to the service manager");
    }
}

fn send(socket: &OsStr, state: &str) -> io::Result<()> {
    // a name that starts with @ is an abstract address, which is not in the file system
    let address = match socket.as_bytes().split_first() {
        Some((b'@', name)) => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_is_sent_to_path_and_abstract_sockets() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("notify");
        let name = format!("jabiru-test-{}", std::process::id());
        let abstract_address = SocketAddr::from_abstract_name(&name).expect("a name");
        for (receiver, socket) in [
            (UnixDatagram::bind(&path), path.clone().into_os_string()),
            (UnixDatagram::bind_addr(&abstract_address), format!("@{name}").into()),
        ] {
            let receiver = receiver.expect("bound");
            send(&socket, "READY=1").expect("sent");
            let mut received = [0; 16];
            assert_eq!(receiver.recv(&mut received).expect("a message"), 7);
            assert!(received.starts_with(b"READY=1"));
        }
    }
}
