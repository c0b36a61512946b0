//! Authenticates requests and checks their permissions.
//!
//! Clients read and write keys through a [`Session`], which passes on who they are: a command is
//! checked when it is applied, and a read in the state that it reads.
//!
//! [`Api::node`] gives access without a check. Services use it where there is nothing to check,
//! such as for a login or the revision in a header; after [`Session::authorize`] or `guard.rs` has
//! checked the caller, such as for users, leases and backups; and for what the node does itself,
//! such as removing a client that has gone away from the queue for a lock.
//!
//! While there is no leader, a call is *held*: it waits instead of failing. Its `HoldPolicy` says
//! for how long, depending on the kind of client. A *diagnosis* token can be obtained without a
//! leader, and only permits reading the state of the cluster.

use std::{
    ops::Deref,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::{
    FutureExt,
    future::{BoxFuture, select},
};
use http::{Extensions, HeaderMap, HeaderName, HeaderValue, header::AUTHORIZATION};
use kv_core::{
    AccessRequest, AuthError, Caller, Command, Error, KeyRange, Level, LevelRequest, Range,
    RangeResult, Response, StandbyError, Txn, raise_requested_ttls,
};
use kv_proto::{
    Method,
    internals::hold::{Client, DEFAULT_HOLD, HoldPolicy},
};
use kv_store::RangePieces;
use kv_tls::PeerCertificate;
use tokio::{sync::SemaphorePermit, time::Instant};

use super::{
    accounting::{AuditContext, TxnPurpose, user_name},
    calls::{Api, Consistency, not_primary},
};
use crate::{
    api::{
        errors::ApiError,
        large_responses::{admission::MemoryClaim, returned_keys},
    },
    cluster::membership::changes::ChangeError,
    consensus::read_index::ReadBarrierError,
    format::types::{AppliedClusterConfig, ProposeError},
    security::auth::{PasswordError, Source, TokenStatus, is_diagnosis_token},
    telemetry::{
        client_id::ClientId,
        instruments::{LatencyHistogram, Limit},
    },
};

/// The header in which gRPC clients send their token. They can also use that of HTTP clients,
/// `authorization`.
const TOKEN_HEADER: HeaderName = HeaderName::from_static("token");

/// For a command that the client has sent itself, unlike a transaction that the node has generated.
const NO_PURPOSE: Option<TxnPurpose<'static>> = None;

/// Whether the client prefers an error to waiting for a leader.
pub(in crate::api) fn needs_leader(headers: &HeaderMap) -> bool {
    let method = None;
    HoldPolicy::new(method, headers).requires_leader
}

/// Whether a login request accepts a diagnosis token if there is no leader.
pub(in crate::api) fn is_for_diagnosis(headers: &HeaderMap) -> bool {
    // The second name is that of the JSON gateway.
    ["quorate-scope", "grpc-metadata-quorate-scope"]
        .into_iter()
        .any(|name| headers.get(name).is_some_and(|value| value == "diagnosis"))
}

/// Access to the node for a single request, with the permissions of its caller.
#[derive(Clone)]
pub(in crate::api) struct Session {
    api: Api,
    credentials: Credentials,
    source: Source,
    hold_policy: HoldPolicy,
}

/// The credentials of a request, not checked yet.
#[derive(Clone, Debug)]
enum Credentials {
    Anonymous,
    Token(Arc<PresentedToken>),
    /// The common name of a verified certificate.
    Certificate(Arc<str>),
}

/// A token, and its caller once it has been verified.
///
/// A stream remains authenticated after its token has expired, because its messages cannot carry a
/// new one. Only a change of the user's credentials ends that.
#[derive(Debug)]
struct PresentedToken {
    value: HeaderValue,
    caller: OnceLock<Caller>,
}

impl PresentedToken {
    fn bytes(&self) -> &[u8] {
        let value = self.value.as_bytes();
        value.strip_prefix(b"Bearer ").unwrap_or(value)
    }
}

/// Measures the latency of a request, but only while a client, such as the console, follows the
/// cluster's live status.
struct RequestTimer<'a> {
    histogram: &'a LatencyHistogram,
    started_at: Option<Instant>,
}

impl RequestTimer<'_> {
    fn start_read(session: &Session) -> RequestTimer<'_> {
        let instruments = session.api.node().instruments();
        RequestTimer {
            histogram: instruments.reads(),
            started_at: instruments.start_timer(),
        }
    }

    fn start_write(session: &Session) -> RequestTimer<'_> {
        let instruments = session.api.node().instruments();
        RequestTimer {
            histogram: instruments.writes(),
            started_at: instruments.start_timer(),
        }
    }

    /// Counts the request, unless it has failed.
    fn end<T, E>(self, result: &Result<T, E>) {
        if result.is_ok() {
            self.histogram.record(self.started_at);
        }
    }
}

impl Deref for Session {
    type Target = Api;

    fn deref(&self) -> &Api {
        &self.api
    }
}

impl Api {
    /// The session of a gRPC request.
    pub(in crate::api) fn session<T>(&self, request: &tonic::Request<T>) -> Session {
        self.session_from_parts(request.metadata().as_ref(), request.extensions())
    }

    /// The session of a request with these headers and extensions.
    pub(in crate::api) fn session_from_parts(
        &self,
        headers: &HeaderMap,
        extensions: &Extensions,
    ) -> Session {
        let token = headers
            .get(TOKEN_HEADER)
            .or_else(|| headers.get(AUTHORIZATION));
        let credentials = match (token, extensions.get::<PeerCertificate>()) {
            (Some(token), _) => Credentials::Token(Arc::new(PresentedToken {
                value: token.clone(),
                caller: OnceLock::new(),
            })),
            (None, Some(certificate)) if !certificate.common_name.is_empty() => {
                Credentials::Certificate(certificate.common_name.clone())
            }
            (None, _) => Credentials::Anonymous,
        };

        // Without a leader, the call may fail before the token check, which normally extends the
        // token. Extend it here, so that it does not expire during the outage.
        if let Credentials::Token(token) = &credentials
            && self.node().leader().is_none()
        {
            self.node().extend_token(token.bytes());
        }

        // Prefer a policy from the JSON gateway or from `guard.rs`, which also know the method.
        let policy = extensions.get::<HoldPolicy>().copied();
        let unknown_method = None;
        let policy = policy.unwrap_or_else(|| HoldPolicy::new(unknown_method, headers));

        Session {
            api: self.clone(),
            credentials,
            source: Source::from_request(headers, extensions),
            // Once this node has accepted a stream or a lock request, a balancer cannot repeat it.
            hold_policy: policy.after_admission(),
        }
    }
}

impl Session {
    /// Sets the method on which the hold policy depends. `guard.rs` does that for other services,
    /// but calls of the KV service bypass it.
    pub(in crate::api) fn with_method(mut self, method: Method) -> Session {
        self.hold_policy.method = Some(method);
        self
    }

    /// The kind of client that has sent the request.
    pub(in crate::api) fn client(&self) -> Client {
        self.hold_policy.client
    }

    /// Whether a proxy has forwarded the request. The client's other requests may then have gone to
    /// other members.
    pub(in crate::api) fn is_forwarded(&self) -> bool {
        self.source.client.is_some()
    }

    /// Identifies the caller. Tokens are ignored while authentication is disabled.
    pub(in crate::api) async fn caller(&self) -> Result<Caller, ApiError> {
        let token = match &self.credentials {
            Credentials::Anonymous => return Ok(Caller::Anonymous),
            Credentials::Certificate(name) => {
                return Ok(self.node().authenticator().caller_for_certificate(name));
            }
            Credentials::Token(token) => token,
        };
        if let Some(caller) = token.caller.get() {
            // A client that uses only one stream needs its token again when it reconnects.
            self.node().extend_token(token.bytes());
            return Ok(caller.clone());
        }

        let Some(caller) = self
            .retry_while_leaderless(|| self.token_caller(token.bytes()))
            .await?
        else {
            return Ok(Caller::Anonymous);
        };
        Ok(token.caller.get_or_init(|| caller).clone())
    }

    /// The token of the request, if it is a diagnosis token. [`Session::caller`] rejects those.
    pub(in crate::api) fn diagnosis_token(&self) -> Option<&[u8]> {
        match &self.credentials {
            Credentials::Token(token) => {
                Some(token.bytes()).filter(|token| is_diagnosis_token(token))
            }
            Credentials::Anonymous | Credentials::Certificate(_) => None,
        }
    }

    /// Returns an error unless the caller may see the state of the cluster. Every user may, also
    /// with a diagnosis token.
    pub(in crate::api) async fn check_diagnosis_access(&self) -> Result<(), ApiError> {
        let node = self.node();
        match self.diagnosis_token() {
            Some(token) => Ok(node.authenticator().verify_for_diagnosis(
                node.store(),
                token,
                node.token_salt(),
            )?),
            None if self.needs_diagnosis_login() => Err(AuthError::InvalidToken.into()),
            None => self.check_permission(AccessRequest::User).await,
        }
    }

    /// Whether to reject the token, so that its client logs in again for a diagnosis token. This
    /// applies if the token cannot be verified without a leader, and there is none. Only the
    /// console and Quorate's own client can log in that way.
    fn needs_diagnosis_login(&self) -> bool {
        let Credentials::Token(token) = &self.credentials else {
            return false;
        };
        let supports_diagnosis_login = matches!(self.client(), Client::Quorate | Client::Rest);
        let is_verified = token.caller.get().is_some();
        // An idle token has expired, unless it was used on another member.
        supports_diagnosis_login
            && !is_verified
            && self.node().no_leader_reason().is_some()
            && self.node().use_token(token.bytes()) == TokenStatus::LocallyExpired
    }

    /// Like [`Session::check_diagnosis_access`], and logs a refusal of this action.
    pub(in crate::api) async fn authorize_diagnosis_access(
        &self,
        action: &str,
    ) -> Result<(), ApiError> {
        let result = self.check_diagnosis_access().await;
        result.inspect_err(|error| self.audit_context().log(action, Some(error), |_| {}))
    }

    /// Whether to refuse the request at once, because its client requires a leader and this node
    /// has long had none. If the request waited, the client's deadline could come first, and it
    /// would not learn that nothing was executed.
    pub(in crate::api) fn lacks_required_leader(&self) -> bool {
        self.hold_policy.requires_leader && self.node().is_leaderless()
    }

    /// Runs an operation that needs a leader. An operation that finds none has had no effect, so it
    /// is repeated for as long as the hold policy allows.
    ///
    /// For some methods, etcd's Go client retries only after the error "there is no connection
    /// available". In that case, the final error is replaced with that one.
    pub(in crate::api) async fn retry_while_leaderless<T, E, F>(
        &self,
        operation: impl Fn() -> F,
    ) -> Result<T, ApiError>
    where
        F: Future<Output = Result<T, E>>,
        ApiError: From<E>,
    {
        let started_at = Instant::now();
        loop {
            let error = match operation().await.map_err(ApiError::from) {
                Err(
                    error @ (ApiError::Propose(ProposeError::NoLeader)
                    | ApiError::Membership(ChangeError::NoLeader)
                    | ApiError::Read(
                        ReadBarrierError::NoLeader | ReadBarrierError::TimedOut,
                    )),
                ) if !self.hold_policy.requires_leader => error,
                result => return result.inspect_err(|error| self.record_if_queue_full(error)),
            };

            // Clients of etcd rely on its request timeout to leave a member that is cut off.
            let deadline = started_at
                + self
                    .hold_policy
                    .hold_duration()
                    .min(self.node().leader_wait_max());
            // Boxed, so that requests that do not wait have small futures.
            if Box::pin(self.node().wait_for_usable_leader(deadline)).await {
                continue;
            }

            if self.hold_policy.needs_no_connection_error() {
                return Err(ApiError::NoConnection);
            }
            return Err(error);
        }
    }

    /// Resolves when a watch has to end, because it would miss changes.
    ///
    /// etcd never ends a watch at a member that has fallen behind, and most of its clients would
    /// not resume one. Their watches are held like calls, unless they require a leader.
    pub(in crate::api) fn watch_termination(&self) -> BoxFuture<'static, ApiError> {
        // The watch ends when `cut_off` resolves, or when this node has lagged behind the cluster
        // for `lag_grace`.
        let requires_leader = self.hold_policy.requires_leader;
        let (cut_off, lag_grace) = match (requires_leader, self.client()) {
            // After the error of `wait_until_lagging`, etcd's Go client resumes on another member.
            // Other clients that require a leader get "no leader" from a lagging member.
            (true, Client::EtcdGo) => (
                self.wait_until_leaderless_or_superseded(self.leaderless_watch_grace()),
                Duration::ZERO,
            ),
            (true, _) => return self.wait_until_missing_changes(self.leaderless_watch_grace()),
            // Other watches survive the loss of the leader. They are cut off if the cluster is
            // retired: another one has taken over, and this one does not replicate it.
            // `Client::Etcd` is a client of etcd's API other than the Go library and Quorate's.
            (false, Client::Etcd) => (self.wait_until_retired(), DEFAULT_HOLD),
            (false, _) => (self.wait_until_retired(), Duration::ZERO),
        };
        select(cut_off, self.wait_until_lagging(lag_grace))
            .map(|either| {
                let (error, _unfinished) = either.factor_first();
                error
            })
            .boxed()
    }

    /// How much longer than other streams a watch that requires a leader stays open without one.
    ///
    /// etcd ends such a watch after three to five election timeouts, and its clients do not resume
    /// it. Quorate ends streams after three, so etcd's clients, whose calls are held, get two more.
    fn leaderless_watch_grace(&self) -> Duration {
        if self.hold_policy.is_held() {
            2 * self.node().inner.leadership.election_timeout()
        } else {
            Duration::ZERO
        }
    }

    /// The client to which the request's use of shared resources is attributed. A token's user is
    /// only known after [`Session::caller`].
    pub(in crate::api) fn client_id(&self) -> ClientId {
        let user = match &self.credentials {
            Credentials::Token(token) => token.caller.get().and_then(user_name).map(Arc::from),
            // Without authentication, the certificate may be that of a balancer.
            Credentials::Certificate(name)
                if self.node().store().auth(|auth| auth.is_enabled()) =>
            {
                Some(name.clone())
            }
            Credentials::Certificate(_) | Credentials::Anonymous => None,
        };
        let (address, _proxy) = self.source.normalized().client_and_proxy();

        user.map(ClientId::User)
            .or(address.map(ClientId::Address))
            .unwrap_or(ClientId::Unknown)
    }

    /// Records that a shared limit has rejected the request.
    pub(in crate::api) fn record_rejection(&self, limit: Limit) {
        let rejections = self.node().instruments().rejections();
        rejections.record(limit, self.client_id());
    }

    /// Records a rejection if a proposal, a read barrier or a password check found its queue full.
    pub(in crate::api) fn record_if_queue_full(&self, error: &ApiError) {
        let limit = match error {
            ApiError::Propose(ProposeError::TooManyRequests) => Limit::Writes,
            ApiError::Read(ReadBarrierError::TooManyRequests) => Limit::Reads,
            ApiError::Password(PasswordError::TooMany) => Limit::Logins,
            _ => return,
        };
        self.record_rejection(limit);
    }

    /// Runs a read that may return many keys, once it is this client's turn.
    pub(in crate::api) async fn run_scan<T>(&self, read: impl FnOnce() -> T) -> T {
        self.api.run_scan_for_source(self.source, read).await
    }

    /// Like [`Api::acquire_rewrite_permit`], and records a rejection.
    pub(in crate::api) async fn acquire_rewrite_permit(
        &self,
    ) -> Result<SemaphorePermit<'_>, ApiError> {
        let permit = self.api.acquire_rewrite_permit().await;
        permit.inspect_err(|_| self.record_rejection(Limit::Rewrites))
    }

    /// Like [`Api::acquire_upload_permit`], and records a rejection.
    pub(in crate::api) async fn acquire_upload_permit(
        &self,
    ) -> Result<SemaphorePermit<'_>, ApiError> {
        let permit = self.api.acquire_upload_permit().await;
        permit.inspect_err(|_| self.record_rejection(Limit::Rewrites))
    }

    /// Where the request comes from.
    pub(in crate::api) fn source(&self) -> Source {
        self.source
    }

    /// The user's name, for log messages.
    pub(in crate::api) async fn user_for_log(&self) -> String {
        match self.caller().await {
            Ok(Caller::User { name, .. }) => format!("{name:?}"),
            Ok(Caller::Node | Caller::Anonymous) | Err(_) => "anonymous".into(),
        }
    }

    /// Who has sent the request, as far as that has been verified.
    pub(in crate::api) fn audit_context(&self) -> AuditContext<'_> {
        let user = match &self.credentials {
            Credentials::Anonymous => None,
            Credentials::Token(token) => token.caller.get().and_then(user_name),
            Credentials::Certificate(name) => Some(&**name),
        };
        AuditContext {
            node: self.node(),
            user,
            source: self.source,
        }
    }

    /// Returns an error if the caller lacks permission, according to the locally applied state. The
    /// check is not audited, so use it only for repeated checks, and for those that decide how much
    /// of a response is shown.
    pub(in crate::api) async fn check_permission(
        &self,
        request: AccessRequest<'_>,
    ) -> Result<(), ApiError> {
        let caller = self.caller().await?;
        Ok(self.node().store().authorize(&caller, request)?)
    }

    /// Like [`Session::check_permission`], and logs a refusal of this action. A check for reading
    /// keys is recorded like a read, even if it succeeds.
    pub(in crate::api) async fn authorize_action(
        &self,
        action: &str,
        request: AccessRequest<'_>,
    ) -> Result<(), ApiError> {
        let result = self.check_permission(request).await;
        match (request, &result) {
            (AccessRequest::Read(keys), _) => {
                self.audit_context()
                    .record_read(action, keys, result.as_ref().err())
            }
            (_, Err(error)) => self.audit_context().log(action, Some(error), |_| {}),
            (_, Ok(())) => {}
        }
        result
    }

    /// Like [`Session::authorize_action`], with the kind of the request as the action.
    pub(in crate::api) async fn authorize(
        &self,
        request: AccessRequest<'_>,
    ) -> Result<(), ApiError> {
        let action = match request {
            AccessRequest::Read(_) => "read",
            AccessRequest::LeaseRenew(_) => "lease_renew",
            AccessRequest::LeaseKeys(_) => "lease_keys",
            AccessRequest::Admin | AccessRequest::UserGet(_) | AccessRequest::RoleGet(_) => "admin",
            AccessRequest::Command(_) | AccessRequest::Txn(_) | AccessRequest::User => "request",
        };
        self.authorize_action(action, request).await
    }

    /// Returns an error if a write exceeds the size limit for requests.
    pub(in crate::api) async fn check_size(&self, bytes: usize) -> Result<(), ApiError> {
        if bytes <= self.node().limits().max_request_bytes {
            return Ok(());
        }

        // Resolve the caller's name for the audit log. A failure does not change the returned
        // error.
        let _ = Box::pin(self.caller()).await;
        self.audit_context()
            .log("write", Some(&ApiError::RequestTooLarge), |_| {});
        Err(ApiError::RequestTooLarge)
    }

    /// Waits until keys can be read, and identifies the caller.
    async fn prepare_read(
        &self,
        keys: KeyRange<'_>,
        consistency: Consistency,
    ) -> Result<Caller, ApiError> {
        if consistency == Consistency::Linearizable && self.lacks_required_leader() {
            return Err(ReadBarrierError::NoLeader.into());
        }
        self.retry_while_leaderless(|| self.wait_until_readable(consistency))
            .await?;

        let caller = self.caller().await;
        caller.inspect_err(|error| self.audit_context().record_read("get", keys, Some(error)))
    }

    /// Like [`Session::authorize_action`], for actions that require the role root and are not
    /// checked again in the log. A member that has just joined does not know yet that
    /// authentication is enabled, so the check waits until it has caught up.
    ///
    /// # Errors
    /// Also if this node has not had a quorum since its start.
    pub(in crate::api) async fn authorize_admin(&self, action: &str) -> Result<(), ApiError> {
        self.node().startup_barrier(self.deadline()).await?;
        self.authorize_action(action, AccessRequest::Admin).await
    }

    /// Like [`Session::range_with_claim`], without waiting for memory. For services that read a
    /// few keys for their own use.
    pub(in crate::api) async fn range(
        &self,
        range: &Range,
        consistency: Consistency,
    ) -> Result<(i64, RangeResult), ApiError> {
        self.range_with_claim(&mut MemoryClaim::exempt(), range, consistency)
            .await
    }

    /// Reads keys, once `claim` has reserved memory for the response. Returns the current revision
    /// and the result.
    pub(in crate::api) async fn range_with_claim(
        &self,
        claim: &mut MemoryClaim,
        range: &Range,
        consistency: Consistency,
    ) -> Result<(i64, RangeResult), ApiError> {
        range.validate()?;
        let timer = RequestTimer::start_read(self);
        let keys = KeyRange::new(&range.key, &range.range_end);
        let caller = self.prepare_read(keys, consistency).await?;

        test_only_bug!("range-torn" => return super::planted::read_torn_range(&self.api, &caller, range).await);
        let result = self.api.range_as_caller(claim, &caller, range).await;
        self.audit_context()
            .record_read("get", keys, result.as_ref().err());
        timer.end(&result);
        result
    }

    /// Starts a read whose result is fetched in pieces.
    pub(in crate::api) async fn range_pieces(
        &self,
        claim: &mut MemoryClaim,
        range: &Range,
        consistency: Consistency,
    ) -> Result<RangePieces, ApiError> {
        let timer = RequestTimer::start_read(self);
        let keys = KeyRange::new(&range.key, &range.range_end);
        let caller = self.prepare_read(keys, consistency).await?;

        let result = self.api.range_pieces_as_caller(claim, &caller, range).await;
        self.audit_context()
            .record_read("get", keys, result.as_ref().err());
        timer.end(&result);
        result
    }

    /// The current revision and the IDs of all leases, ordered by expiry as in etcd. The caller
    /// must be allowed to read every key that is attached to a lease.
    pub(in crate::api) async fn leases(&self) -> Result<(i64, Vec<i64>), ApiError> {
        self.retry_while_leaderless(|| self.wait_until_readable(Consistency::Linearizable))
            .await?;
        let caller = self.caller().await?;

        let (revision, ids) = self
            .node()
            .store()
            .with_state(|state| {
                let ids: Vec<i64> = state.leases().collect();
                for &id in &ids {
                    state.authorize(&caller, AccessRequest::LeaseKeys(id))?;
                }
                Ok::<_, ApiError>((state.revision(), ids))
            })
            .inspect_err(|error| self.audit_context().log("lease_keys", Some(error), |_| {}))?;

        let remaining_ms = self
            .retry_while_leaderless(|| self.node().leases_left_ms(&ids))
            .await?;
        let mut by_expiry: Vec<_> = remaining_ms.into_iter().zip(ids).collect();
        by_expiry.sort_unstable();
        Ok((revision, by_expiry.into_iter().map(|(_, id)| id).collect()))
    }

    /// Lists one level of a hierarchy of keys, like the entries of a directory. Returns the current
    /// revision as well.
    pub(in crate::api) async fn list_level(
        &self,
        request: &LevelRequest<'_>,
        consistency: Consistency,
    ) -> Result<(i64, Level), ApiError> {
        let timer = RequestTimer::start_read(self);
        let end = kv_core::prefix_end(request.prefix);
        let keys = KeyRange::new(request.prefix, &end);
        let caller = self.prepare_read(keys, consistency).await?;

        let result = self
            .run_scan(|| self.node().store().level_by(&caller, request))
            .await
            .map_err(ApiError::from);
        self.audit_context()
            .record_read("get", keys, result.as_ref().err());
        timer.end(&result);
        result
    }

    /// Runs a read-only transaction. It does not go through the log.
    pub(in crate::api) async fn read_txn(
        &self,
        claim: &mut MemoryClaim,
        txn: Txn,
        consistency: Consistency,
    ) -> Result<(i64, Response), ApiError> {
        txn.validate(self.core_limits())?;
        let timer = RequestTimer::start_read(self);
        let caller = self.prepare_read(KeyRange::Nothing, consistency).await?;

        let result = self.api.read_txn_as_caller(claim, &caller, &txn).await;
        self.audit_context()
            .record_read_txn(&txn, result.as_ref().err());
        timer.end(&result);
        result
    }

    /// Waits until there is memory for the response to a command, if that can contain many keys.
    pub(in crate::api) async fn reserve_memory(
        &self,
        claim: &mut MemoryClaim,
        command: &Command,
    ) -> Result<(), ApiError> {
        if !returned_keys::may_return_many_keys(command) {
            return Ok(());
        }
        let caller = self.prepare_write(command).await?;
        self.api
            .reserve_memory_as_caller(claim, &caller, command)
            .await
    }

    /// Validates a command, and identifies the caller.
    async fn prepare_write(&self, command: &Command) -> Result<Caller, ApiError> {
        let caller = self.caller().await;
        let validation = command.validate(self.core_limits()).map_err(ApiError::from);
        validation.and(caller).inspect_err(|error| {
            self.audit_context()
                .begin_write(NO_PURPOSE, command)
                .end(Err(error))
        })
    }

    /// Proposes a command that is already validated. `purpose` is for the audit log and the
    /// history.
    pub(in crate::api) async fn propose_as_caller(
        &self,
        caller: Caller,
        purpose: Option<TxnPurpose<'_>>,
        command: Command,
    ) -> Result<(i64, Response), ApiError> {
        let address =
            self.source.to_address() + purpose.map_or("", |purpose| purpose.address_suffix);
        // The origin is the caller, its address and the time. `bare` gives the command without it.
        let command = self.node().attach_origin(command, caller, address);
        let pending = self.audit_context().begin_write(purpose, &command);

        // A new cluster that is about to become a standby accepts only standby commands. Any other
        // write would make it a second primary.
        let result = if self.node().is_becoming_standby()
            && !matches!(command.bare(), Command::Standby(_))
        {
            Err(ApiError::not_promoted())
        } else if self.lacks_required_leader() {
            Err(ProposeError::NoLeader.into())
        } else {
            let proposal = self.metrics().start_proposal();
            let result = self
                .retry_while_leaderless(|| self.api.propose_with_origin(self.source, &command))
                .await;
            proposal.end(result.as_ref().err());
            result.map_err(|error| match error {
                ApiError::Refused(Error::Standby(StandbyError::NotPromoted)) => {
                    not_primary(self.node())
                }
                error => error,
            })
        };

        pending.end(result.as_ref());
        result
    }

    /// Proposes a command. Returns the revision after it, and the response.
    pub(in crate::api) async fn propose(
        &self,
        mut command: Command,
    ) -> Result<(i64, Response), ApiError> {
        let timer = RequestTimer::start_write(self);
        let caller = self.prepare_write(&command).await?;
        raise_requested_ttls(&mut command, self.node().lease_ttl_s_min());

        // This node has ignored the token, because it considers authentication disabled. If it has
        // not yet applied the entry that enables it, the command is rejected as anonymous. In that
        // case, catch up and propose it again with the token's user.
        let may_have_stale_auth =
            matches!(self.credentials, Credentials::Token(_)) && caller == Caller::Anonymous;
        let retry_command = may_have_stale_auth.then(|| command.clone());

        let mut result = self.propose_as_caller(caller, NO_PURPOSE, command).await;
        if let Some(command) = retry_command
            && matches!(
                result,
                Err(ApiError::Refused(Error::Auth(AuthError::UserEmpty)))
            )
        {
            self.read_barrier().await?;
            result =
                Box::pin(self.propose_as_caller(self.caller().await?, NO_PURPOSE, command)).await;
        }

        timer.end(&result);
        result
    }

    /// Proposes a fence. It is sent as an amendment, a log entry that fails if the cluster
    /// configuration has changed.
    pub(in crate::api) async fn propose_fence(
        &self,
        expected_config: &AppliedClusterConfig,
        fence: Command,
    ) -> Result<(), ApiError> {
        let node = self.node();
        let fence = node.attach_origin(
            fence.clone(),
            self.prepare_write(&fence).await?,
            self.source.to_address(),
        );
        let pending = self.audit_context().begin_write(NO_PURPOSE, &fence);

        let amendment = expected_config.prepare_fence(node.role(), fence.clone());
        let proposal = async {
            let outcome = node
                .inner
                .proposer
                .propose_amendment(amendment, self.api.deadline())
                .await?;
            Ok((outcome.revision, outcome.result?))
        };
        let result = proposal.await;

        pending.end(result.as_ref());
        result.map(drop)
    }
}
