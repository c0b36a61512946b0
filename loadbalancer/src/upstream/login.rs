//! Authenticates the balancer to the storage nodes. If authentication is enabled, only users can
//! query the member list. The user needs no role for that.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use kv_client::{Client, Error};
use kv_proto::etcdserverpb::{
    MemberListRequest, MemberListResponse, cluster_client::ClusterClient,
};
use parking_lot::Mutex;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

/// Pause after a failed login, because logins are expensive for the nodes.
const LOGIN_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Timeout for a login, because discovery and health checks wait for it.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(3);

/// The balancer's own user.
#[derive(Debug, Default)]
pub struct Login {
    /// Obtains the tokens. `None` without `--user`.
    client: Option<Client>,
    /// When a login last failed.
    failed_at: Mutex<Option<Instant>>,
    /// Whether a rejection has been logged since the last successful request.
    has_warned: AtomicBool,
}

impl Login {
    /// Uses the tokens of this client. With `None`, requests are sent without a token.
    #[must_use]
    pub fn new(client: Option<Client>) -> Login {
        Login {
            client,
            ..Login::default()
        }
    }

    /// Asks a node for the members known to it, which works without a leader. The response header
    /// contains the node's own ids.
    ///
    /// # Errors
    /// The node's status.
    pub(crate) async fn fetch_members(
        &self,
        channel: &Channel,
    ) -> Result<MemberListResponse, Box<Status>> {
        let mut result = self.request_member_list(channel).await;
        // The token may have expired, or authentication may just have been enabled.
        if let (Err(status), Some(client)) = (&result, &self.client)
            && is_auth_error(status)
        {
            client.give_up_token();
            result = self.request_member_list(channel).await;
        }

        // Log only the first rejection, and the first success after it.
        match &result {
            Ok(_) if self.has_warned.swap(false, Relaxed) => {
                tracing::info!("the member list is available again")
            }
            Err(status) if is_auth_error(status) && !self.has_warned.swap(true, Relaxed) => {
                self.warn_about_rejection(status)
            }
            _ => {}
        }
        result
    }

    async fn request_member_list(
        &self,
        channel: &Channel,
    ) -> Result<MemberListResponse, Box<Status>> {
        let mut metadata = MetadataMap::new();
        self.add_token(&mut metadata).await;
        Ok(list_members(channel, metadata).await?.into_inner())
    }

    /// Whether the nodes have rejected the credentials of the latest request for the members.
    pub(crate) fn is_rejected(&self) -> bool {
        self.has_warned.load(Relaxed)
    }

    /// Adds the token to the metadata of a request, if there is one.
    pub(crate) async fn add_token(&self, metadata: &mut MetadataMap) {
        if let Some(token) = self.token().await {
            metadata.insert("token", token);
        }
    }

    /// The token for a request. `None` if the balancer has no user, if authentication is disabled,
    /// or if the login fails or has failed recently.
    async fn token(&self) -> Option<MetadataValue<tonic::metadata::Ascii>> {
        let client = self.client.as_ref()?;
        if self
            .failed_at
            .lock()
            .is_some_and(|at| at.elapsed() < LOGIN_RETRY_DELAY)
        {
            return None;
        }

        let login_result = tokio::time::timeout(LOGIN_TIMEOUT, client.token()).await;
        if let Ok(Ok(token)) = login_result {
            // The token is `None` if authentication is disabled.
            return MetadataValue::try_from(token?.as_bytes()).ok();
        }

        *self.failed_at.lock() = Some(Instant::now());
        if let Ok(Err(error @ Error::Rejected { .. })) = login_result {
            tracing::warn!(%error, "cannot log in with --user");
        }
        None
    }

    fn warn_about_rejection(&self, status: &Status) {
        let remedy = match self.client {
            None => "specify --user, which needs no role",
            Some(_) => "check --user and its password",
        };
        tracing::warn!(
            reason = status.message(),
            "the nodes do not return their member list: only nodes from --seed are used; {remedy}"
        );
    }
}

/// Asks a node for the members known to it, with this metadata.
///
/// # Errors
/// The node's status.
pub(crate) async fn list_members(
    channel: &Channel,
    metadata: MetadataMap,
) -> Result<Response<MemberListResponse>, Box<Status>> {
    let mut request = Request::new(MemberListRequest {
        linearizable: false,
    });
    *request.metadata_mut() = metadata;

    let mut client = ClusterClient::new(channel.clone());
    Ok(client.member_list(request).await?)
}

/// Whether a node rejected the request for lack of valid credentials. Like etcd, nodes answer a
/// request without a token with `InvalidArgument`.
pub(crate) fn is_auth_error(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unauthenticated | Code::PermissionDenied | Code::InvalidArgument
    )
}
