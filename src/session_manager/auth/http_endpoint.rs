//! Connections and requests to one URL of an external service, with HTTP/1.1.

use std::path::Path;
use std::sync::Arc;

use axum::body::{Body, to_bytes};
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{HOST, HeaderValue, USER_AGENT};
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use jabiru_util::debug;
use jabiru_util::supervision::spawn;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::auth::{ServiceError, tls};

pub(super) type HttpAuthConnection = SendRequest<Body>;

#[derive(Debug)]
pub(super) struct HttpEndpoint {
    uri: Uri,
    host: String,
    port: u16,
    tls: Option<(Arc<ClientConfig>, ServerName<'static>)>,
}

impl HttpEndpoint {
    /// `key` is the configuration key of `url`, for error messages.
    pub(super) fn new(key: &str, url: &str, ca_file: Option<&Path>) -> Result<Self, ServiceError> {
        let wrong = |what| ServiceError(format!("{key}: {url}: {what}"));
        let uri: Uri = url.parse().map_err(|_| wrong("this is not a valid URL"))?;
        let host = uri.host().ok_or_else(|| wrong("it names no host"))?;
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let is_secure = uri.scheme_str() == Some("https");
        let tls = match is_secure {
            true => {
                let name = ServerName::try_from(host.clone()).map_err(|_| wrong("no TLS name"))?;
                Some((tls::client_config(ca_file)?, name))
            }
            false => None,
        };
        let port = uri.port_u16().unwrap_or(if is_secure { 443 } else { 80 });
        Ok(Self { uri, host, port, tls })
    }

    pub(super) async fn connect(&self) -> Result<HttpAuthConnection, ServiceError> {
        let tcp = TcpStream::connect((self.host.as_str(), self.port)).await;
        let tcp = tcp.map_err(ServiceError::new)?;
        tcp.set_nodelay(true).map_err(ServiceError::new)?;
        match &self.tls {
            None => start_http(tcp).await,
            Some((config, name)) => {
                let stream =
                    TlsConnector::from(Arc::clone(config)).connect(name.clone(), tcp).await;
                start_http(stream.map_err(tls::connection_error)?).await
            }
        }
    }

    pub(super) fn request(&self, method: Method, body: Body) -> Request<Body> {
        let path = self.uri.path_and_query().map_or("/", |path| path.as_str());
        let authority = self.uri.authority().map_or("", |authority| authority.as_str());
        // a URL may have a user name before the host, which does not belong in the `Host` header
        let host = authority.rsplit('@').next().unwrap_or_default();
        let mut request = Request::new(body);
        *request.method_mut() = method;
        // `path` and `host` are parts of a valid URL, so they can be parsed again
        *request.uri_mut() = path.parse().unwrap_or_default();
        let headers = request.headers_mut();
        headers.extend(HeaderValue::try_from(host).ok().map(|host| (HOST, host)));
        headers.insert(USER_AGENT, HeaderValue::from_static("jabiru"));
        request
    }
}

/// Reads the body of a response. Another status than 200 is an error, and so is a body of more than
/// `bytes_max` bytes.
pub(super) async fn read_body(
    response: Response<Incoming>,
    bytes_max: usize,
) -> Result<Bytes, ServiceError> {
    let (head, body) = response.into_parts();
    if head.status != StatusCode::OK {
        return Err(ServiceError(format!("it answers with the status {}", head.status)));
    }
    to_bytes(Body::new(body), bytes_max).await.map_err(ServiceError::new)
}

/// Prepares a new connection for requests. A separate task reads from and writes to the connection
/// until it is closed.
async fn start_http(
    io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<HttpAuthConnection, ServiceError> {
    let (sender, connection) = handshake(TokioIo::new(io)).await.map_err(ServiceError::new)?;
    spawn(async move {
        if let Err(error) = connection.await {
            debug!(%error, "a connection to the authentication service has ended");
        }
    });
    Ok(sender)
}
