//! The ports of the mocks: TLS, HTTP/1.1 and HTTP/2, and faults.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::{Response, Version};
use hyper_util::rt::{TokioExecutor, TokioIo};
use jabiru_host::net::{TcpListener, TcpStream, blocking};
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};
use tokio_rustls::TlsAcceptor;

use super::{Fault, Push, Service, State, apns, fcm, web};

/// A whole request.
pub(super) struct Request {
    pub service: Service,
    pub connection: usize,
    pub is_post: bool,
    pub is_http2: bool,
    /// Host and port.
    pub authority: String,
    pub path: String,
    pub headers: BTreeMap<String, String>,
    pub has_repeated_header: bool,
    pub body: Vec<u8>,
}

/// The status and the body of an answer.
pub(super) struct Answer(pub u16, pub String);

/// The answer to a request that breaks a rule, and that rule.
pub(super) struct Violation(pub Answer, pub String);

impl Request {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    pub(super) fn to_push(&self, payload: Value, token: [Value; 2]) -> Push {
        let headers = self.headers.clone();
        Push { headers, is_http2: self.is_http2, body: self.body.clone(), payload, token }
    }
}

/// Serves until `stopped` ends, and returns the ports.
pub(super) fn start(
    state: &Arc<Mutex<State>>,
    certificate: &rcgen::Certificate,
    key: &rcgen::KeyPair,
    stopped: oneshot::Receiver<()>,
) -> BTreeMap<Service, u16> {
    use Service::{Apns, ApnsDevelopment, Fcm, OAuth, Web, WebHttp1};
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    let tls = ServerConfig::builder_with_provider(jabiru_net::crypto::provider())
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key.into())
        .expect("a pair");
    let listeners = [Apns, ApnsDevelopment, Fcm, OAuth, Web, WebHttp1]
        .map(|service| (service, blocking::TcpListener::bind("127.0.0.1:0").expect("a port")));
    let port = |listener: &blocking::TcpListener| listener.local_addr().expect("bound").port();
    let ports = listeners.iter().map(|(service, listener)| (*service, port(listener))).collect();
    let state = Arc::clone(state);
    std::thread::spawn(move || {
        jabiru_host::runtime::current_thread().build().expect("a runtime").block_on(async {
            for (service, listener) in listeners {
                let mut tls = tls.clone();
                tls.alpn_protocols = match service {
                    Apns | ApnsDevelopment => vec![b"h2".into()],
                    WebHttp1 => vec![b"http/1.1".into()],
                    _ => vec![b"h2".into(), b"http/1.1".into()],
                };
                listener.set_nonblocking(true).expect("a socket");
                let listener = TcpListener::from_std(listener).expect("a socket");
                tokio::spawn(accept(listener, service, Arc::new(tls).into(), Arc::clone(&state)));
            }
            let _ = stopped.await;
        });
    });
    ports
}

async fn accept(
    listener: TcpListener,
    service: Service,
    tls: TlsAcceptor,
    state: Arc<Mutex<State>>,
) {
    while let Ok((tcp, _)) = listener.accept().await {
        state.lock().connections.push(service);
        let connection = state.lock().connections.len();
        tokio::spawn(serve(tcp, service, connection, tls.clone(), Arc::clone(&state)));
    }
}

async fn serve(
    tcp: TcpStream,
    service: Service,
    connection: usize,
    tls: TlsAcceptor,
    state: Arc<Mutex<State>>,
) {
    let Ok(stream) = tls.accept(tcp).await else { return };
    let is_apns = matches!(service, Service::Apns | Service::ApnsDevelopment);
    let is_http2 = is_apns || stream.get_ref().1.alpn_protocol() == Some(b"h2".as_slice());
    let (faults, mut fault) = mpsc::unbounded_channel();
    let handler = hyper::service::service_fn(move |request| {
        let (state, faults) = (Arc::clone(&state), faults.clone());
        async move {
            let request = read(request, service, connection).await;
            let answer = respond(&mut state.lock(), &request);
            match answer {
                Ok(response) => Ok::<_, Infallible>(response),
                Err(fault) => {
                    if !matches!(fault, Fault::Hang) {
                        let _ = faults.send(fault);
                    }
                    pending().await
                }
            }
        }
    });
    let mut served = pin!(async {
        let stream = TokioIo::new(stream);
        if is_http2 {
            let mut builder = http2::Builder::new(TokioExecutor::new());
            builder.max_concurrent_streams(100);
            let _ = builder.serve_connection(stream, handler).await;
        } else {
            let _ = http1::Builder::new().serve_connection(stream, handler).await;
        }
    });
    let fault = tokio::select! {
        () = &mut served => None,
        fault = fault.recv() => fault,
    };
    if matches!(fault, Some(Fault::Freeze)) {
        pending::<()>().await;
    }
}

async fn read(request: hyper::Request<Incoming>, service: Service, connection: usize) -> Request {
    let (head, body) = request.into_parts();
    let headers = head.headers.iter().map(|(name, value)| {
        (name.to_string(), String::from_utf8_lossy(value.as_bytes()).into_owned())
    });
    let headers = BTreeMap::from_iter(headers);
    let authority = head.uri.authority().map(ToString::to_string).or(headers.get("host").cloned());
    Request {
        service,
        connection,
        is_post: head.method == "POST",
        is_http2: head.version == Version::HTTP_2,
        authority: authority.unwrap_or_default(),
        path: head.uri.path().to_owned(),
        has_repeated_header: headers.len() < head.headers.len(),
        headers,
        body: body.collect().await.map(|body| body.to_bytes().to_vec()).unwrap_or_default(),
    }
}

fn respond(state: &mut State, request: &Request) -> Result<Response<Full<Bytes>>, Fault> {
    let service = request.service;
    state.requests.push(service);
    if state.hanging.contains(&service) {
        return Err(Fault::Hang);
    }
    let mut response = Response::builder().header("content-type", "application/json");
    let answer = match (state.faults.get_mut(&service).and_then(VecDeque::pop_front), service) {
        (Some(Fault::Answer(status, body)), _) => {
            response = response.header("retry-after", "3").header("location", &request.path);
            Ok(Answer(status, body))
        }
        (Some(Fault::Status(status)), _) => Ok(Answer(status, "{}".into())),
        (Some(fault), _) => return Err(fault),
        (None, Service::Apns | Service::ApnsDevelopment) => {
            let id = request.header("apns-id").unwrap_or("00000000-0000-4000-8000-000000000000");
            response = response.header("apns-id", id);
            apns::answer(state, request)
        }
        (None, Service::Fcm) => fcm::answer(state, request),
        (None, Service::OAuth) => fcm::issue_token(state, request),
        (None, Service::Web | Service::WebHttp1) => {
            response = response.header("location", "/message/1");
            web::answer(state, request)
        }
    };
    let Answer(status, body) = answer.unwrap_or_else(|Violation(answer, rule)| {
        state.violations.push(format!("{service:?}: {rule}"));
        answer
    });
    Ok(response.status(status).body(Full::new(body.into())).expect("a response"))
}
