//! Authentication by an HTTP service that the operator provides. This server sends POST requests.
//! The bodies of requests and answers are JSON objects, which docs/operate/sign-in.md describes.

use std::time::Duration;

use async_trait::async_trait;
use jabiru_net::http_client::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use jabiru_net::http_client::{HttpClient, HttpLimits, Method, Repeat};
use jabiru_net::secret_file::SecretFile;
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

use crate::auth::{
    Abilities, AuthAnswer, AuthBackend, AuthOperation, AuthReply, ServiceError, config, unreadable,
};

/// Maximum size in bytes of the service's answer. A longer answer is an error. This is an
/// unmeasured default, chosen to be far larger than the expected JSON object.
const ANSWER_BYTES_MAX: usize = 16 << 10;

#[derive(Debug)]
pub(super) struct HttpBackend {
    client: HttpClient,
    /// The token in the `Authorization` header. If it is `None`, requests are sent without that
    /// header.
    secret: Option<SecretFile>,
}

/// JSON body of a request to the service.
#[derive(Serialize)]
struct AuthRequest<'a> {
    question: &'static str,
    account: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    password: Option<&'a str>,
}

/// JSON body of the service's answer. Other fields are ignored.
#[derive(Deserialize)]
struct AuthResponse {
    answer: AnswerWord,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum AnswerWord {
    Yes,
    No,
    Unknown,
    Unsupported,
}

/// `None` if the secret has control characters.
fn bearer(secret: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_bytes(format!("Bearer {secret}").as_bytes()).ok()?;
    value.set_sensitive(true);
    Some(value)
}

impl HttpBackend {
    pub(super) fn new(
        section: &config::HttpAuthConfig,
        time_max: Duration,
    ) -> Result<Self, ServiceError> {
        let connections_max = section.connections_max;
        let limits = HttpLimits { time_max, answer_bytes_max: ANSWER_BYTES_MAX, connections_max };
        let client = HttpClient::new(&section.url, section.ca_file.as_deref(), limits)
            .map_err(|error| ServiceError::of_url("auth.http.url", &section.url, error))?;
        let open = |path| {
            SecretFile::open_checked(path, |secret| bearer(secret).is_some())
                .map_err(|error| unreadable(path, &error))
        };
        let secret = section.secret_file.as_deref().map(open).transpose()?;
        Ok(Self { client, secret })
    }
}

#[async_trait]
impl AuthBackend for HttpBackend {
    fn abilities(&self) -> Abilities {
        Abilities { registers: true, takes_tokens: false }
    }

    async fn ask(
        &self,
        account: &BareJid,
        operation: AuthOperation<'_>,
    ) -> Result<AuthReply, ServiceError> {
        let request = AuthRequest {
            question: operation.name(),
            account: account.as_str(),
            password: operation.password(),
        };
        let body = serde_json::to_vec(&request).map_err(ServiceError::new)?;
        let mut request = self.client.request(Method::POST, body.into());
        let headers = request.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        let secret = self.secret.as_ref().and_then(|file| bearer(&file.first()));
        headers.extend(secret.map(|secret| (AUTHORIZATION, secret)));
        let repeat = match operation {
            // the service would refuse a second registration or removal
            AuthOperation::Register(_) | AuthOperation::Remove => Repeat::Never,
            _ => Repeat::Harmless,
        };
        let body = self.client.fetch(request, repeat).await.map_err(ServiceError::of_connection)?;
        let response: AuthResponse = serde_json::from_slice(&body)
            .map_err(|error| ServiceError(format!("its answer is not understood: {error}")))?;
        Ok(AuthReply::from(match response.answer {
            AnswerWord::Yes => AuthAnswer::Yes,
            AnswerWord::No => AuthAnswer::No,
            AnswerWord::Unknown => AuthAnswer::Unknown,
            AnswerWord::Unsupported => AuthAnswer::Unsupported,
        }))
    }
}

#[cfg(test)]
mod tests {
    use jabiru_host::net::TcpListener;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn question_is_repeated_if_an_idle_connection_was_closed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        // answers the first request of each connection, and closes it at the second one
        let service = tokio::spawn(async move {
            loop {
                let (mut tcp, _) = listener.accept().await.expect("a connection");
                tokio::spawn(async move {
                    let mut buffer = [0; 4096];
                    let _ = tcp.read(&mut buffer).await;
                    let answer = r#"{"answer":"yes"}"#;
                    let head =
                        format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", answer.len());
                    tcp.write_all((head + answer).as_bytes()).await.expect("it reads");
                    let _ = tcp.read(&mut buffer).await;
                });
            }
        });
        let url = format!("http://127.0.0.1:{port}/");
        let section = config::HttpAuthConfig { url, ..Default::default() };
        let backend = HttpBackend::new(&section, Duration::from_secs(60)).expect("an address");
        let romeo = BareJid::parse("romeo@im").expect("an address");
        for operation in
            [AuthOperation::Exists, AuthOperation::Exists, AuthOperation::Register("x")]
        {
            assert_eq!(
                backend.ask(&romeo, operation).await,
                Ok(AuthAnswer::Yes.into()),
                "{operation:?}"
            );
        }
        service.abort();
    }
}
