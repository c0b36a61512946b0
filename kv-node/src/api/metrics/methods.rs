//! Counts gRPC calls by method and code, as etcd does.

use std::time::Instant;

use futures::{Stream, StreamExt};
use kv_proto::Method;
use metrics::{Counter, Histogram, counter};
use tonic::{Code, Status};

use crate::{
    api::{errors::ApiError, request::calls::Api},
    telemetry::durations::Requests,
};

/// The names of the gRPC codes in the Go implementation, ordered by number.
const CODES: [&str; 17] = [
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
    CODES[code as usize]
}

/// The counters of all methods.
pub(super) struct Methods {
    counters: Vec<MethodCounters>,
    read_only_txns: Requests,
}

impl Methods {
    /// Registers the counters with the value zero. `durations` returns the histogram for a method,
    /// if its calls are measured.
    pub(super) fn new(durations: impl Fn(Method) -> Option<Histogram>) -> Methods {
        let methods = Method::ALL.iter().copied();
        Methods {
            counters: methods
                .map(|method| MethodCounters::new(method, durations(method)))
                .collect(),
            read_only_txns: Requests::read_only_txn(),
        }
    }

    /// Counts a call as started. Its code is `Canceled` unless [`Call::end`] is called: when a
    /// client goes away, the future of its request is dropped.
    pub(super) fn start(&self, method: Method) -> Call<'_> {
        let method = self.of(method);
        Call {
            methods: self,
            method,
            requests: method.requests.as_ref(),
            code: Code::Cancelled,
            started: method.start(),
        }
    }

    fn of(&self, method: Method) -> &MethodCounters {
        &self.counters[method as usize]
    }
}

struct MethodCounters {
    started: Counter,
    handled: [Counter; CODES.len()],
    durations: Option<Histogram>,
    requests: Option<Requests>,
}

impl MethodCounters {
    fn new(method: Method, durations: Option<Histogram>) -> MethodCounters {
        let requests = Requests::of(method);
        let service = method.service();
        let kind = method.kind().name();
        let method = method.name();
        let started = counter!(
            "grpc_server_started_total",
            "grpc_method" => method, "grpc_service" => service, "grpc_type" => kind
        );
        let handled = CODES.map(|code| {
            counter!(
                "grpc_server_handled_total",
                "grpc_code" => code,
                "grpc_method" => method, "grpc_service" => service, "grpc_type" => kind
            )
        });
        MethodCounters {
            started,
            handled,
            durations,
            requests,
        }
    }

    /// Counts a call as started. Returns the time.
    fn start(&self) -> Instant {
        self.started.increment(1);
        Instant::now()
    }

    fn end(&self, code: Code, started: Instant) {
        self.handled[code as usize].increment(1);
        if let Some(durations) = &self.durations {
            durations.record(started.elapsed());
        }
    }
}

/// A gRPC call in progress.
pub(in crate::api) struct Call<'a> {
    methods: &'a Methods,
    method: &'a MethodCounters,
    requests: Option<&'a Requests>,
    code: Code,
    started: Instant,
}

impl Call<'_> {
    /// Measures the call as a transaction that only reads.
    pub(in crate::api) fn only_reads(&mut self) {
        self.requests = Some(&self.methods.read_only_txns);
    }

    /// Converts the result to a response and records its code.
    pub(in crate::api) fn end<T>(
        mut self,
        result: Result<T, ApiError>,
    ) -> Result<tonic::Response<T>, Status> {
        let answer = result.map(tonic::Response::new).map_err(Status::from);
        self.code = answer.as_ref().err().map_or(Code::Ok, Status::code);
        answer
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.method.end(self.code, self.started);
        if let Some(requests) = self.requests {
            requests.record(self.started, self.code == Code::Ok);
        }
    }
}

/// A stream in progress.
pub(in crate::api) struct StreamCall {
    api: Api,
    method: Method,
    started: Instant,
}

impl StreamCall {
    /// Counts the stream as started.
    pub(in crate::api) fn new(api: &Api, method: Method) -> StreamCall {
        StreamCall {
            api: api.clone(),
            method,
            started: api.metrics().methods.of(method).start(),
        }
    }

    /// Counts the stream as ended. Must be called once.
    pub(in crate::api) fn end(&self, code: Code) {
        let method = self.api.metrics().methods.of(self.method);
        method.end(code, self.started);
    }
}

/// Counts a stream. Its code is that of its last response.
pub(in crate::api) fn counted<T, S: Stream<Item = Result<T, Status>>>(
    api: &Api,
    method: Method,
    answers: S,
) -> impl Stream<Item = Result<T, Status>> + use<T, S> {
    let mut ending = Ending(StreamCall::new(api, method), Code::Ok);
    answers.inspect(move |answer| ending.last(answer.as_ref().err().map_or(Code::Ok, Status::code)))
}

/// Counts a stream as ended when it is dropped.
struct Ending(StreamCall, Code);

impl Ending {
    fn last(&mut self, code: Code) {
        self.1 = code;
    }
}

impl Drop for Ending {
    fn drop(&mut self) {
        self.0.end(self.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_ordered_by_number() {
        assert_eq!(CODES[Code::Cancelled as usize], "Canceled");
        assert_eq!(CODES[Code::OutOfRange as usize], "OutOfRange");
        assert_eq!(CODES[Code::Unavailable as usize], "Unavailable");
        assert_eq!(Code::Unauthenticated as usize, CODES.len() - 1);
    }
}
