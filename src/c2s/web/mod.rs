//! HTTP connections of web clients. The first request decides their use: an XMPP stream over
//! WebSocket (RFC 7395), file transfer, BOSH (`bosh`), or a page of a feature.

pub mod bosh;
mod files;
mod host_meta;
mod progress;
mod request;

use std::future::pending;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::header::UPGRADE;
use axum::http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1::{Builder, Parts};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use jabiru_net::connection::StreamConnection;
use jabiru_net::connections::address_limiter::{AddressPermit, AddressRefusal};
use jabiru_net::socket::Socket;
use jabiru_net::socket::websocket::WebSocket;
use jabiru_sasl::scram::ChannelBindings;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_util::debug;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::bosh::BoshSessions;
use crate::listener::C2sListener;
use crate::pending_client::{C2sTransport, ClientNegotiationFailure, PendingClient};
use crate::web::progress::{HttpProgress, UNSENT_BYTES_MAX};

/// Maximum size of a request's headers. This is an unmeasured default.
const REQUEST_HEADER_BYTES_MAX: usize = 16 * 1024;

/// Time limit for the transfer of a file. This is an unmeasured default. It allows a file of 100
/// MiB at 28 KiB a second.
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(3_600);

/// What a connection is used for, according to its requests.
#[derive(Default)]
struct HttpConnectionUse {
    /// For a client behind a proxy, the permit that counts this connection against the limit of the client's
    /// own IP address. `None` for a direct connection, which was counted when it was accepted.
    address_permit: Mutex<Option<AddressPermit>>,
    /// The client's address, if a WebSocket was started.
    websocket_client: OnceLock<IpAddr>,
    /// Notified when a file transfer or a BOSH request begins, which lifts the time limit for logging in.
    transfer: Notify,
    /// Whether a file transfer or a BOSH request has begun.
    has_transferred: AtomicBool,
    /// Whether the last request was for BOSH.
    is_bosh: AtomicBool,
    progress: Arc<HttpProgress>,
}

impl HttpConnectionUse {
    /// Notes that a file transfer or a BOSH request begins.
    fn begin_transfer(&self) {
        self.has_transferred.store(true, Ordering::Relaxed);
        self.transfer.notify_one();
    }

    /// Waits for [`TRANSFER_TIME_MAX`], the time limit of a file transfer. If the connection is
    /// serving BOSH when that time is up, waits forever, because BOSH has no such limit.
    async fn transfer_timeout(&self) {
        sleep(TRANSFER_TIME_MAX).await;
        if self.is_bosh.load(Ordering::Relaxed) {
            pending().await
        }
    }

    /// Completes if this is an idle BOSH connection at the moment when the node begins to shut
    /// down. Otherwise never completes. Idle means that no request is waiting for an answer.
    async fn stopped_while_idle(&self, bosh: &BoshSessions) {
        bosh.stopped().await;
        if !self.is_bosh.load(Ordering::Relaxed) || self.progress.waits_for_server() {
            pending().await
        }
    }
}

impl PendingClient<'_> {
    /// Answers the first HTTP request of a connection. Returns `Ok` if XMPP negotiation follows,
    /// which is the case only if the request starts a WebSocket.
    ///
    /// `Err` thus need not mean failure. After `Err`, the caller calls [`PendingClient::close`].
    /// That function goes on serving a file transfer or BOSH, and otherwise closes the connection.
    pub(super) async fn serve_http(
        &mut self,
        connection: &mut Option<StreamConnection<DeliveryToken>>,
        permit: &mut AddressPermit,
    ) -> Result<(), ClientNegotiationFailure> {
        let bindings = match self.transport {
            C2sTransport::Web => self.start_tls(connection, None).await?,
            // the proxy terminates TLS, so there are no channel bindings of the client's connection
            C2sTransport::ProxiedWeb | C2sTransport::Stream(_) | C2sTransport::Bosh => {
                ChannelBindings::default()
            }
        };
        let socket = connection.take().ok_or(ClientNegotiationFailure::PeerClosed)?.into_socket();
        // a failure is ignored: it only makes the detection of stalled downloads less exact
        let _ = socket.tcp().map(|tcp| tcp.set_unsent_bytes_max(UNSENT_BYTES_MAX));
        let (listener, peer, usage) =
            (self.listener, self.address, Arc::new(HttpConnectionUse::default()));
        let service_usage = Arc::clone(&usage);
        let service = service_fn(move |request| {
            let service_usage = Arc::clone(&service_usage);
            async move {
                // A proxy might request a WebSocket on a connection that has already served BOSH or a file.
                // Such a connection cannot become a WebSocket, so it is closed without an answer. The proxy
                // then repeats the request on a new connection (RFC 9112 §9.3.1).
                let has_transferred = service_usage.has_transferred.load(Ordering::Relaxed);
                let protocol = request.headers().get(UPGRADE);
                let is_websocket =
                    protocol.is_some_and(|name| name.as_bytes().eq_ignore_ascii_case(b"websocket"));
                if has_transferred && is_websocket {
                    return Err(io::Error::other("a WebSocket needs a new connection"));
                }
                Ok(listener.answer_http_request(request, peer, &service_usage).await)
            }
        });
        let config = &listener.config;
        let http = Builder::new()
            .max_buf_size(REQUEST_HEADER_BYTES_MAX)
            .serve_connection(TokioIo::new(socket), service);
        let mut http = Box::pin(http.without_shutdown());
        let result = tokio::select! {
            result = &mut http => result,
            () = usage.transfer.notified() => {
                self.transfer = Some(Mutex::new(Box::pin(async move {
                    let result = tokio::select! {
                        result = http => Ok(result),
                        () = usage.progress.stalled() => Err("no progress"),
                        () = usage.transfer_timeout() => Err("the transfer took too long"),
                        () = usage.stopped_while_idle(&listener.bosh) => Err("this node stops"),
                    };
                    match result {
                        Ok(Ok(parts)) => {
                            close(parts.io.into_inner(), config.write_timeout.get()).await;
                        }
                        Ok(Err(_)) => {}
                        Err(reason) => debug!("HTTP connection closed: {reason}"),
                    }
                })));
                return Err(ClientNegotiationFailure::PeerClosed);
            }
        };
        let Parts { io, read_buf, .. } =
            result.map_err(|error| ClientNegotiationFailure::Lost(io::Error::other(error)))?;
        let (socket, write_timeout) = (io.into_inner(), config.write_timeout.get());
        let Some(client) = usage.websocket_client.get().copied() else {
            close(socket, write_timeout).await;
            return Err(ClientNegotiationFailure::PeerClosed);
        };
        if let Some(client_permit) = usage.address_permit.lock().take() {
            *permit = client_permit;
        }
        self.address.set_ip(client);
        debug!(address = %self.address, "WebSocket established");
        let (bytes_max, ping_interval) =
            (config.unauthenticated_bytes_max.bytes(), config.websocket.ping_interval.get());
        let websocket = WebSocket::new(socket, &read_buf, bytes_max, ping_interval);
        *connection =
            Some(StreamConnection::new(Socket::WebSocket(Box::new(websocket)), write_timeout));
        self.begin_encrypted(bindings);
        Ok(())
    }
}

impl C2sListener {
    /// Answers a request, and records in `usage` what the connection is used for. `address` is the
    /// remote end of the connection, which may be a proxy.
    async fn answer_http_request(
        &self,
        request: Request<Incoming>,
        address: SocketAddr,
        usage: &HttpConnectionUse,
    ) -> Response<Body> {
        let peer = address.ip();
        let client = request::client_address(&request, peer, &self.config.proxy_protocol.trusted);
        let is_bosh = self.config.bosh.enabled && bosh::is_bosh_path(request.uri().path());
        usage.is_bosh.store(is_bosh, Ordering::Relaxed);
        if is_bosh {
            usage.begin_transfer();
            let address = SocketAddr::new(client, address.port());
            return bosh::answer(self, address, request, &usage.progress).await;
        }
        let path = request.uri().path();
        if let Some(answer) = self.certificates.challenges().answer(path) {
            return request::with_connection_close(Response::new(answer)).map(Body::from);
        }
        let is_file = files::is_file_path(&self.uploads, path);
        let mut pages = jabiru_features::REGISTERED.iter().filter_map(|feature| feature.web_pages);
        let pages = pages.find(|pages| path.starts_with(pages.prefix));
        let answer = request::answer(&request, &self.config.websocket, &self.config.bosh);
        if !is_file && pages.is_none() && answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            return answer.map(Body::from);
        }
        // behind a proxy, count this connection against the connection limit of the client's own address
        let permit =
            (client != peer).then(|| self.addresses.admit_connection(client, Instant::now()));
        match permit.transpose() {
            Ok(permit) => {
                *usage.address_permit.lock() = permit;
            }
            Err(refusal) => {
                let status = match refusal {
                    AddressRefusal::Blocked => StatusCode::FORBIDDEN,
                    AddressRefusal::TooManyConnections | AddressRefusal::TooManyAttempts => {
                        StatusCode::TOO_MANY_REQUESTS
                    }
                };
                return request::refuse(status, &refusal.to_string()).map(Body::from);
            }
        }
        if is_file {
            usage.begin_transfer();
            return files::answer(self, client, request, &usage.progress).await;
        }
        if let Some(pages) = pages {
            return (pages.answer)(self.client_context(client), request.map(Body::new)).await;
        }
        let _ = usage.websocket_client.set(client);
        answer.map(Body::from)
    }
}

async fn close(socket: Socket, write_timeout: Duration) {
    StreamConnection::<DeliveryToken>::new(socket, write_timeout).shutdown().await;
}
