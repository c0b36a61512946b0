//! etcd's KV service. `kv_core` implements what the requests do.
//!
//! A `Session` is one request's access to the node, with the permissions of its caller. A
//! `MemoryClaim` tracks the memory that a request needs for its response, and has reserved.

use futures::{StreamExt, stream::BoxStream};
use kv_core::Command;
use kv_proto::{
    Method,
    etcdserverpb::{self as pb, kv_server::Kv},
};
use prost::Message;
use tonic::{Request, Response, Status};

use super::{convert, range_stream};
use crate::{
    api::{
        errors::ApiError,
        large_responses::{
            ResponseBytes,
            admission::{MemoryClaim, ResponseEncoding},
        },
        metrics::UnaryCall,
        request::{
            calls::{Api, Consistency},
            session::Session,
        },
    },
    security::auth::Source,
};

/// The service.
pub(crate) struct KvService {
    pub(super) api: Api,
}

impl KvService {
    async fn range(
        &self,
        session: &Session,
        claim: &mut MemoryClaim,
        request: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, ApiError> {
        let consistency = Consistency::from_serializable(request.serializable);
        let (revision, result) = session
            .range_with_claim(claim, &convert::range_from_proto(request)?, consistency)
            .await?;
        Ok(convert::range_response(self.api.header(revision), result))
    }

    /// The metrics count the call as completed when the stream begins.
    async fn range_stream(
        &self,
        session: Session,
        claim: &mut MemoryClaim,
        request: pb::RangeRequest,
    ) -> Result<<KvService as Kv>::RangeStreamStream, ApiError> {
        let consistency = Consistency::from_serializable(request.serializable);
        let pieces = range_stream::stream_pieces(
            session,
            claim,
            convert::range_from_proto(request)?,
            consistency,
        )
        .await?;
        Ok(pieces.boxed())
    }

    async fn put(
        &self,
        session: &Session,
        request: pb::PutRequest,
    ) -> Result<pb::PutResponse, ApiError> {
        session.check_size(request.encoded_len()).await?;
        let (revision, response) = session
            .propose(Command::Put(convert::put_from_proto(request)))
            .await?;
        convert::put_response(self.api.header(revision), response)
    }

    async fn delete_range(
        &self,
        session: &Session,
        claim: &mut MemoryClaim,
        request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, ApiError> {
        session.check_size(request.encoded_len()).await?;
        let command = Command::DeleteRange(convert::delete_range_from_proto(request));
        session.reserve_memory(claim, &command).await?;
        let (revision, response) = session.propose(command).await?;
        convert::delete_range_response(self.api.header(revision), response)
    }

    async fn txn(
        &self,
        session: &Session,
        claim: &mut MemoryClaim,
        call: &mut UnaryCall<'_>,
        request: pb::TxnRequest,
    ) -> Result<pb::TxnResponse, ApiError> {
        let request_bytes = request.encoded_len();
        let consistency = Consistency::from_serializable(convert::is_serializable(&request));
        let txn = convert::txn_from_proto(request)?;

        // As in etcd, the size limit only applies to transactions that go through the log.
        let (revision, response) = if txn.is_read_only() {
            call.mark_read_only();
            session.read_txn(claim, txn, consistency).await?
        } else {
            session.check_size(request_bytes).await?;
            test_only_bug!("txn-compares-early" => let txn = crate::api::request::planted::evaluate_compares_early(session, txn).await?);
            let command = Command::Txn(txn);
            session.reserve_memory(claim, &command).await?;
            session.propose(command).await?
        };
        convert::txn_response(self.api.header(revision), response)
    }

    async fn compact(
        &self,
        session: &Session,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, ApiError> {
        // The role is checked here and not when the command is applied, because members with
        // different releases must apply a command with the same result.
        session.authorize_admin("compact").await?;

        let physical = request.physical;
        let (revision, _) = session
            .propose(convert::compact_from_proto(request))
            .await?;
        if physical && let Err(error) = self.api.wait_for_physical_compaction().await {
            // The compaction itself has succeeded. The space is freed in the background.
            tracing::warn!(%error, "compacted, but not all space has been freed yet");
        }

        Ok(pb::CompactionResponse {
            header: Some(self.api.header(revision)),
        })
    }
}

/// The claim of a request to memory for its response.
fn memory_claim<T>(session: &Session, request: &Request<T>) -> MemoryClaim {
    // The JSON gateway adds a `Source`, which says where its client has connected from.
    let encoding = match request.extensions().get::<Source>() {
        Some(_) => ResponseEncoding::Json,
        None => ResponseEncoding::Binary,
    };
    MemoryClaim::new(
        session.source(),
        request.metadata().as_ref(),
        request.extensions(),
        encoding,
    )
}

/// Adds the memory that is reserved for the response, and its size for the JSON gateway.
fn attach_reservation<T: Message>(mut response: Response<T>, claim: MemoryClaim) -> Response<T> {
    if claim.encoding() == ResponseEncoding::Json {
        let bytes = ResponseBytes(response.get_ref().encoded_len());
        response.extensions_mut().insert(bytes);
    }
    claim.attach_to_response(response.extensions_mut());
    response
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let call = self.api.metrics().start_call(Method::Range);
        let session = self.api.session(&request).with_method(Method::Range);
        let mut claim = memory_claim(&session, &request);
        let response = call.end(self.range(&session, &mut claim, request.into_inner()).await)?;
        Ok(attach_reservation(response, claim))
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let call = self.api.metrics().start_call(Method::Put);
        let session = self.api.session(&request).with_method(Method::Put);
        call.end(self.put(&session, request.into_inner()).await)
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let call = self.api.metrics().start_call(Method::DeleteRange);
        let session = self.api.session(&request).with_method(Method::DeleteRange);
        let mut claim = memory_claim(&session, &request);
        let response = call.end(
            self.delete_range(&session, &mut claim, request.into_inner())
                .await,
        )?;
        Ok(attach_reservation(response, claim))
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let mut call = self.api.metrics().start_call(Method::Txn);
        let session = self.api.session(&request).with_method(Method::Txn);
        let mut claim = memory_claim(&session, &request);
        let result = self
            .txn(&session, &mut claim, &mut call, request.into_inner())
            .await;
        Ok(attach_reservation(call.end(result)?, claim))
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let call = self.api.metrics().start_call(Method::Compact);
        let session = self.api.session(&request).with_method(Method::Compact);
        call.end(self.compact(&session, request.into_inner()).await)
    }

    type RangeStreamStream = BoxStream<'static, Result<pb::RangeStreamResponse, Status>>;

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let call = self.api.metrics().start_call(Method::RangeStream);
        let session = self.api.session(&request).with_method(Method::RangeStream);
        let mut claim = memory_claim(&session, &request);

        let mut response = call.end(
            self.range_stream(session, &mut claim, request.into_inner())
                .await,
        )?;
        claim.attach_to_response(response.extensions_mut());
        Ok(response)
    }
}
