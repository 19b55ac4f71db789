//! Any bytes from a client whose WebSocket handshake is complete, and as one message of it.

use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use jabiru::net::socket::Socket;
use jabiru::net::socket::websocket::WebSocket;
use jabiru::net::websocket_framing::{WebSocketEncoder, decode_message};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::{Builder, Runtime};

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_time().build().expect("a runtime"));

/// Panics if the input reveals a fault.
pub fn check(data: &[u8]) {
    let _ = decode_message(Bytes::copy_from_slice(data));
    let _ = WebSocketEncoder::default().encode(data, |_| {});
    RUNTIME.block_on(async {
        // the answers to pings fit into the buffer too
        let (server, mut client) = tokio::io::duplex(2 * data.len() + 1_024);
        let (early, late) = data.split_at(data.len() % 7);
        client.write_all(late).await.expect("the buffer is large enough");
        client.shutdown().await.expect("the server is there");
        let socket =
            WebSocket::new(Socket::InProcess(server), early, 4_096, Duration::from_secs(600));
        let _ = Socket::WebSocket(Box::new(socket)).read_to_end(&mut Vec::new()).await;
    });
}
