//! Sets the password for which a link was created. The account's home node checks the link and
//! stores the password in one job of the account's queue, so of two uses at once only one succeeds.

use std::sync::Arc;

use bytes::Bytes;
use jabiru_accounts::account_commands;
use jabiru_cluster::services::{Codec, Service};
use jabiru_cluster::status::standstill::as_request;
use jabiru_router::extension::{Modules, RouterHandle};
use jabiru_sasl::credentials::Credentials;
use jabiru_session_manager::all_nodes;
use jabiru_store::change::ChangeError;
use jabiru_util::{info, warn};
use serde::{Deserialize, Serialize};

use crate::password_reset::link::{LINKS, LinkProof};

const REDEEM: Service<(LinkProof, Credentials), Redemption> =
    Service::new(191, "reset of a password", Codec { encode, decode }, Codec::POSTCARD);

/// The result of using a link. New variants may only be appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Redemption {
    /// The account has the new password.
    Done,
    /// The link is not valid; nothing has changed.
    Refused,
    /// The password cannot be stored at the moment, or the outcome is unknown.
    Unable,
}

/// The encoding of `Credentials` leaves out the keys for SCRAM-SHA-512, so they are appended.
fn encode(request: &(LinkProof, Credentials)) -> Bytes {
    let body = postcard::to_vec(request).expect("it has only fields that postcard knows");
    [body, request.1.encode_sha512()].concat().into()
}

fn decode(body: Bytes) -> Option<(LinkProof, Credentials)> {
    let ((proof, mut credentials), rest) =
        postcard::take_from_bytes::<(LinkProof, Credentials)>(&body).ok()?;
    credentials.decode_sha512(rest);
    Some((proof, credentials))
}

/// Uses a link, from any node.
pub(super) async fn redeem(modules: &Modules, proof: LinkProof, new: Credentials) -> Redemption {
    let request = (proof, new);
    let service = REDEEM.deadline(account_commands::time_max(&modules.durable));
    let answer = modules.cluster.call_home(service, request.0.account.as_str(), &request).await;
    answer.unwrap_or(Redemption::Unable)
}

pub(super) fn serve(router: &Arc<dyn RouterHandle>) {
    router.modules().cluster.serve(REDEEM, router, |router, (proof, credentials), reply| {
        let (account, handle) = (proof.account.clone(), Arc::clone(&router));
        let job = async move {
            let outcome = redeem_here(&*handle, &proof, credentials).await;
            reply.send(&outcome.unwrap_or_else(|error| {
                warn!(account = %proof.account, %error, "cannot reset a password");
                Redemption::Unable
            }));
        };
        // if the queue is full, the call fails
        router.run_in_account_queue(account.as_str(), Box::pin(as_request(job)));
    });
}

async fn redeem_here(
    router: &dyn RouterHandle,
    proof: &LinkProof,
    new: Credentials,
) -> Result<Redemption, ChangeError> {
    let (modules, account) = (router.modules(), &proof.account);
    if proof.is_valid(modules).await? {
        modules.accounts.set_credentials(account, new).await?;
        info!(%account, "password reset by a link");
    } else {
        // the request is sent again if a home node is lost, which may have stored these very keys
        let stored = modules.accounts.credentials(account)?;
        if !stored.is_some_and(|stored| stored.shares_keys_with(&new)) {
            return Ok(Redemption::Refused);
        }
    }
    // a person who has learned the old password must not stay logged in
    all_nodes::kick(&modules.cluster, &account.clone().into()).await;
    crate::password_changed(modules, account, None).await;
    if let Err(error) = modules.durable.change([LINKS.remove(account.as_str(), &())]).await {
        info!(%account, %error, "cannot remove a used link; it does not work again");
    }
    Ok(Redemption::Done)
}

#[cfg(test)]
mod tests {
    use jabiru_sasl::credentials::Iterations;
    use jabiru_util::wire_format::WireFormatTest;
    use jabiru_xmpp::jid::BareJid;

    use super::*;

    #[test]
    fn password_reset_wire_format() {
        let mut wire_format = WireFormatTest::load("help_desk", "reset of a password");
        let account = BareJid::parse("juliet@im").expect("an address");
        let few = Iterations::try_from(4096).expect("allowed");
        let credentials = Credentials::from_password("x", [7; 16], few).expect("a password");
        let request = (LinkProof { account, secret_hash: [7; 32] }, credentials);
        let read = |body: &[u8]| decode(body.to_vec().into());
        wire_format.check_codec("a request", &request, |request| encode(request).to_vec(), read);
        let answers = [Redemption::Done, Redemption::Refused, Redemption::Unable];
        wire_format.check_encoding("the answers", &postcard::to_vec(&answers).expect("bytes"));
        wire_format.finish();
    }
}
