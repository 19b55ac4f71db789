//! A component (XEP-0114) that returns every message, and users who write to it.

use std::net::SocketAddr;
use std::rc::Rc;

use clap::Args;
use jabiru::net::socket::Socket;
use jabiru_host::net::TcpStream;
use sha1::{Digest, Sha1};

use crate::Target;
use crate::chat::{Chat, ChatClient, Shared, measure};
use crate::client::Client;
use crate::scan;
use crate::sessions::log_all_in;

/// Connection of the component.
#[derive(Args, Clone, Debug)]
pub struct Service {
    /// Address of the server for components.
    #[arg(long)]
    component_server: SocketAddr,
    /// Domain of the component.
    #[arg(long, default_value = "echo.localhost")]
    component_domain: String,
    /// Secret of the component.
    #[arg(long, default_value = "secret")]
    component_secret: String,
}

impl Service {
    /// Connects the component, and authenticates it with its secret.
    async fn connect(&self) -> anyhow::Result<Client> {
        let tcp = TcpStream::connect(self.component_server).await?;
        tcp.set_nodelay(true)?;
        let mut client = Client::new(Socket::Plain(tcp));
        client
            .send(&format!(
                "<stream:stream to='{}' xmlns='jabber:component:accept' \
                 xmlns:stream='http://etherx.jabber.org/streams'>",
                self.component_domain
            ))
            .await?;
        let header = client.read_until("stream:stream").await?;
        let id = scan::next(header.as_bytes()).and_then(|(element, _)| element.attribute("id"));
        let digest = Sha1::digest(format!("{}{}", id.unwrap_or_default(), self.component_secret));
        let hex = data_encoding::HEXLOWER.encode(&digest);
        client.send(&format!("<handshake>{hex}</handshake>")).await?;
        client.read_until("handshake").await?;
        Ok(client)
    }
}

/// Connects the component and all users. The users write to the component, and answer each message
/// that it returns.
pub async fn component(target: &Target, service: &Service, chat: &Chat) -> anyhow::Result<()> {
    let shared = Shared::new()?;
    let echo = echo(service.connect().await?);
    let body: Rc<str> = "x".repeat(chat.body).into();
    let mut tasks: Vec<std::pin::Pin<Box<dyn Future<Output = anyhow::Result<()>>>>> =
        vec![Box::pin(echo)];
    for mut client in log_all_in(target, target.users).await? {
        client.send("<presence/>").await?;
        client.read_until("presence").await?;
        let to = format!("x@{}", service.component_domain);
        tasks.push(Box::pin(
            ChatClient::new(client, to, &body, &shared).send_and_reply(chat.window),
        ));
    }
    measure(target, chat, &shared, tasks.into_iter()).await
}

/// Returns every message to its sender, with the same content. Ends only with an error.
async fn echo(mut client: Client) -> anyhow::Result<()> {
    let mut out = String::new();
    loop {
        while let Some((element, end)) = scan::next(&client.buffer) {
            if element.is("message")
                && !element.is_error()
                && let (Some(from), Some(to), Some(id)) =
                    (element.attribute("from"), element.attribute("to"), element.attribute("id"))
            {
                let text = std::str::from_utf8(element.text)?;
                let inside = text.split_once('>').map_or("", |(_, inside)| inside);
                out.push_str(&format!(
                    "<message type='chat' id='{id}' from='{to}' to='{from}'>{inside}"
                ));
            }
            let _ = client.buffer.split_to(end);
        }
        client.send(&out).await?;
        out.clear();
        client.read().await?;
    }
}
