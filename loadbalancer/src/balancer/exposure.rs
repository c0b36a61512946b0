//! Warns if the balancer lets other machines use the store without any credentials. Nodes that
//! listen only on the loopback interface cannot notice that themselves.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kv_proto::etcdserverpb::{AuthStatusRequest, auth_client::AuthClient};
use kv_tls::{ServerTls, internals::requires_client_certificate};

use crate::backend::Backend;
use crate::pool::Pool;
use crate::upstream::login::is_auth_error;

/// Pause between two attempts to learn whether authentication is enabled.
const AUTH_STATUS_RETRY_DELAY: Duration = Duration::from_millis(250);
const AUTH_STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a listener is not on the loopback interface, and requires no client certificate.
pub(crate) fn is_exposed(listen: SocketAddr, tls: Option<&ServerTls>) -> bool {
    !listen.ip().to_canonical().is_loopback() && !tls.is_some_and(requires_client_certificate)
}

/// Waits until one of the `nodes` says whether authentication is enabled, and warns if it is not.
pub(crate) async fn warn_if_open(listen: SocketAddr, nodes: Arc<Pool>) {
    loop {
        let backends = nodes.backends().to_vec();
        for node in backends.iter().filter(|node| node.is_usable()) {
            match is_auth_enabled(node).await {
                Some(true) => return,
                Some(false) => return warn(listen),
                None => {}
            }
        }
        tokio::time::sleep(AUTH_STATUS_RETRY_DELAY).await;
    }
}

/// `None` if the node does not answer.
async fn is_auth_enabled(node: &Backend) -> Option<bool> {
    // A backend without a member ID has not been identified as a node of the served cluster.
    node.member_id()?;

    let mut client = AuthClient::new(node.dial.grpc_channel(AUTH_STATUS_TIMEOUT)?);
    match client.auth_status(AuthStatusRequest {}).await {
        Ok(response) => Some(response.into_inner().enabled),
        // Some releases of etcd require a login for this call.
        Err(status) => is_auth_error(&status).then_some(true),
    }
}

fn warn(listen: SocketAddr) {
    tracing::warn!(
        "authentication is disabled, so anyone who can reach {listen} (--listen-client) can read \
         and change all data: run `quorate auth enable`, require client certificates with \
         --trusted-ca-file, or use --listen-client 127.0.0.1:{}",
        listen.port()
    );
}
