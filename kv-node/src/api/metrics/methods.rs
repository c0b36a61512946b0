//! Counts gRPC calls by method and code, as etcd does.

use std::time::Instant;

use futures::{Stream, StreamExt};
use kv_proto::Method;
use metrics::{Counter, Histogram};
use tonic::{Code, Status};

use crate::telemetry::catalog;
use crate::{
    api::{errors::ApiError, request::calls::Api},
    telemetry::durations::RequestDurations,
};

/// The names of the gRPC codes in the Go implementation, ordered by number.
const CODE_NAMES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The name of a code in gRPC's Go implementation.
pub(in crate::api) fn code_name(code: Code) -> &'static str {
    CODE_NAMES[code as usize]
}

/// The counters of all methods.
pub(super) struct GrpcMetrics {
    counters: Vec<MethodCounters>,
    /// Transactions that only read are timed separately from those that write.
    read_only_txn_durations: RequestDurations,
}

impl GrpcMetrics {
    /// Registers the counters with the value zero. `durations` returns the histogram for a method,
    /// if its calls are measured.
    pub(super) fn new(durations: impl Fn(Method) -> Option<Histogram>) -> GrpcMetrics {
        let methods = Method::ALL.iter().copied();
        GrpcMetrics {
            counters: methods
                .map(|method| MethodCounters::new(method, durations(method)))
                .collect(),
            read_only_txn_durations: RequestDurations::read_only_txn(),
        }
    }

    /// Counts a call as started. Its code is `Canceled` unless [`UnaryCall::end`] is called: when a
    /// client goes away, the future of its request is dropped.
    pub(super) fn start(&self, method: Method) -> UnaryCall<'_> {
        let counters = self.counters_for(method);
        UnaryCall {
            grpc_metrics: self,
            counters,
            request_durations: counters.request_durations.as_ref(),
            code: Code::Cancelled,
            started_at: counters.start(),
        }
    }

    /// Counts a call as started, and as ended with `code`.
    pub(super) fn count_refusal(&self, method: Method, code: Code) {
        let counters = self.counters_for(method);
        counters.end(code, counters.start());
    }

    fn counters_for(&self, method: Method) -> &MethodCounters {
        &self.counters[method as usize]
    }
}

struct MethodCounters {
    started: Counter,
    handled: [Counter; CODE_NAMES.len()],
    /// The gRPC histogram of the method; `None` without `--metrics extensive`.
    grpc_durations: Option<Histogram>,
    /// Its series of `etcd_server_request_duration_seconds`; `None` if etcd has none for it.
    request_durations: Option<RequestDurations>,
}

impl MethodCounters {
    fn new(method: Method, grpc_durations: Option<Histogram>) -> MethodCounters {
        let request_durations = RequestDurations::for_method(method);
        let service = method.service();
        let kind = method.kind().name();
        let method = method.name();

        let started = catalog::GRPC_SERVER_STARTED.with_labels([method, service, kind]);
        let handled = CODE_NAMES
            .map(|code| catalog::GRPC_SERVER_HANDLED.with_labels([code, method, service, kind]));

        MethodCounters {
            started,
            handled,
            grpc_durations,
            request_durations,
        }
    }

    /// Counts a call as started. Returns the time.
    fn start(&self) -> Instant {
        self.started.increment(1);
        Instant::now()
    }

    fn end(&self, code: Code, started_at: Instant) {
        self.handled[code as usize].increment(1);
        if let Some(durations) = &self.grpc_durations {
            durations.record(started_at.elapsed());
        }
    }
}

/// A gRPC call in progress.
pub(in crate::api) struct UnaryCall<'a> {
    grpc_metrics: &'a GrpcMetrics,
    counters: &'a MethodCounters,
    request_durations: Option<&'a RequestDurations>,
    code: Code,
    started_at: Instant,
}

impl UnaryCall<'_> {
    /// Measures the call as a transaction that only reads.
    pub(in crate::api) fn mark_read_only(&mut self) {
        self.request_durations = Some(&self.grpc_metrics.read_only_txn_durations);
    }

    /// Converts the result to a response and records its code.
    pub(in crate::api) fn end<T>(
        mut self,
        result: Result<T, ApiError>,
    ) -> Result<tonic::Response<T>, Status> {
        let response = result.map(tonic::Response::new).map_err(Status::from);
        self.code = response.as_ref().err().map_or(Code::Ok, Status::code);
        response
    }
}

impl Drop for UnaryCall<'_> {
    fn drop(&mut self) {
        self.counters.end(self.code, self.started_at);
        if let Some(durations) = self.request_durations {
            let succeeded = self.code == Code::Ok;
            durations.record(self.started_at, succeeded);
        }
    }
}

/// A stream in progress.
pub(in crate::api) struct StreamCall {
    api: Api,
    method: Method,
    started_at: Instant,
}

impl StreamCall {
    /// Counts the stream as started.
    pub(in crate::api) fn new(api: &Api, method: Method) -> StreamCall {
        StreamCall {
            api: api.clone(),
            method,
            started_at: api.metrics().methods.counters_for(method).start(),
        }
    }

    /// Counts the stream as ended. Must be called once.
    pub(in crate::api) fn end(&self, code: Code) {
        let counters = self.api.metrics().methods.counters_for(self.method);
        counters.end(code, self.started_at);
    }
}

/// Counts a stream. Its code is that of its last response.
pub(in crate::api) fn count_stream<T, S: Stream<Item = Result<T, Status>>>(
    api: &Api,
    method: Method,
    responses: S,
) -> impl Stream<Item = Result<T, Status>> + use<T, S> {
    let mut guard = StreamEndGuard {
        call: StreamCall::new(api, method),
        last_code: Code::Ok,
    };
    responses.inspect(move |response| {
        guard.set_last_code(response.as_ref().err().map_or(Code::Ok, Status::code))
    })
}

/// Counts a stream as ended when it is dropped.
struct StreamEndGuard {
    call: StreamCall,
    last_code: Code,
}

impl StreamEndGuard {
    /// A closure that calls this captures the whole guard. One that assigned the field would
    /// capture only a copy of the field, and the guard would be dropped too early.
    fn set_last_code(&mut self, code: Code) {
        self.last_code = code;
    }
}

impl Drop for StreamEndGuard {
    fn drop(&mut self) {
        self.call.end(self.last_code);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_ordered_by_number() {
        assert_eq!(CODE_NAMES[Code::Cancelled as usize], "Canceled");
        assert_eq!(CODE_NAMES[Code::OutOfRange as usize], "OutOfRange");
        assert_eq!(CODE_NAMES[Code::Unavailable as usize], "Unavailable");
        assert_eq!(Code::Unauthenticated as usize, CODE_NAMES.len() - 1);
    }
}
