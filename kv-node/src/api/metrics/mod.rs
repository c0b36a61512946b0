//! The `/metrics` page: Prometheus text, with etcd's names for the metrics that etcd has.
//!
//! Each node has its own recorder, so that several nodes in one process, as in tests, do not mix.
//! Metrics of the whole process are in [`crate::telemetry::metrics`] and are appended to every
//! page. Each name belongs to only one of the two.
//!
//! Counting a call takes no lock, because the handles are created once.

use std::{
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use kv_proto::Method;
use metrics::{Counter, Gauge};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};
use tonic::Status;

mod alarms;
mod gauges;
mod members;
mod methods;
mod process;
mod quotas;
mod watch;

use super::{admin::version::EtcdProfile, errors::ApiError};
use crate::{
    node::Node,
    telemetry::{catalog, metrics as process_metrics},
};
use alarms::AlarmGauges;
use gauges::NodeGauges;
use methods::GrpcMetrics;
pub(super) use methods::{StreamCall, UnaryCall, code_name, count_stream};

/// One node's metrics.
pub(super) struct Metrics {
    recorder: Arc<PrometheusRecorder>,
    alarms: AlarmGauges,
    running_defragmentations: Gauge,
    methods: GrpcMetrics,
    /// Responses of the REST API by status class, from 2xx to 5xx.
    rest_responses: [Counter; 4],
    gauges: NodeGauges,
    /// Writes that failed or whose outcome is unknown.
    proposals_failed: Counter,
    /// Requests that wait until there is memory for their responses.
    pub(super) waiting_for_memory: Gauge,
    /// Responses of `/health` that report a healthy node.
    pub(super) health_success: Counter,
    /// Responses of `/health` that report an unhealthy node.
    pub(super) health_failures: Counter,
}

impl Metrics {
    /// Registers all metrics with the value zero.
    pub(super) fn new(node: &Node, profile: EtcdProfile) -> Metrics {
        // Histograms are metrics of the process, which merges their samples regularly.
        let call_histograms: Vec<_> = Method::ALL
            .iter()
            .copied()
            .map(process_metrics::call_histogram)
            .collect();

        let recorder = Arc::new(PrometheusBuilder::new().build_recorder());
        metrics::with_local_recorder(&*recorder, || {
            catalog::describe();

            let id = format!("{:x}", node.identity().member_id);
            catalog::SERVER_ID.with_labels([id]).set(1.0);
            register_etcd_profile(profile);
            catalog::VERSION
                .with_labels([env!("CARGO_PKG_VERSION")])
                .set(1.0);
            let start = SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default();
            catalog::PROCESS_START_TIME
                .handle()
                .set(start.as_secs_f64());

            Metrics {
                recorder: recorder.clone(),
                alarms: AlarmGauges::default(),
                running_defragmentations: catalog::DISK_DEFRAG_INFLIGHT.handle(),
                methods: GrpcMetrics::new(|method| call_histograms[method as usize].clone()),
                rest_responses: ["2xx", "3xx", "4xx", "5xx"]
                    .map(|class| catalog::REST_REQUESTS.with_labels([class])),
                gauges: NodeGauges::new(),
                proposals_failed: catalog::SERVER_PROPOSALS_FAILED.handle(),
                waiting_for_memory: catalog::REQUESTS_WAITING_FOR_MEMORY.handle(),
                health_success: catalog::SERVER_HEALTH_SUCCESS.handle(),
                health_failures: catalog::SERVER_HEALTH_FAILURES.handle(),
            }
        })
    }

    /// Counts a call as started; see [`GrpcMetrics::start`].
    pub(super) fn start_call(&self, method: Method) -> UnaryCall<'_> {
        self.methods.start(method)
    }

    /// Counts a call that is refused before it runs or its stream opens. Returns its status.
    pub(super) fn count_refusal(&self, method: Method, error: ApiError) -> Status {
        let status = Status::from(error);
        self.methods.count_refusal(method, status.code());
        status
    }

    /// Begins a write, which counts as at most one failed proposal, however often it is proposed.
    pub(super) fn start_proposal(&self) -> ProposalGuard<'_> {
        ProposalGuard {
            failures: &self.proposals_failed,
            has_failed: true,
        }
    }

    /// Counts a response of the REST API.
    pub(super) fn count_rest_response(&self, status: http::StatusCode) {
        // The counters begin with the class 2xx. A 1xx status is counted there too.
        let status_class = usize::from(status.as_u16() / 100).clamp(2, 5);
        self.rest_responses[status_class - 2].increment(1);
    }

    /// Counts a defragmentation until the result is dropped.
    pub(super) fn start_defragmentation(&self) -> InFlightGuard<'_> {
        self.running_defragmentations.increment(1);
        InFlightGuard(&self.running_defragmentations)
    }

    /// Renders the page.
    pub(super) fn render(&self, node: &Node) -> String {
        self.gauges.update(node);
        let mut page = self.recorder.handle().render();
        page.push_str(&process::render_cpu_time());
        page.push_str(&members::render(node, &self.alarms));
        page.push_str(&quotas::render(node));
        page.push_str(&process_metrics::render());
        page
    }
}

/// Decrements a gauge of work in progress when it is dropped.
pub(super) struct InFlightGuard<'a>(&'a Gauge);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.decrement(1);
    }
}

/// Counts a failed write when it is dropped. As in etcd, that includes one whose client gives up.
pub(super) struct ProposalGuard<'a> {
    failures: &'a Counter,
    has_failed: bool,
}

impl ProposalGuard<'_> {
    /// Ends the write. A rejection by the state machine is no failed proposal. Neither is
    /// [`ApiError::NoConnection`], after which the client sends the same write many more times.
    pub(super) fn end(mut self, error: Option<&ApiError>) {
        self.has_failed = matches!(error, Some(ApiError::Propose(_)));
    }
}

impl Drop for ProposalGuard<'_> {
    fn drop(&mut self) {
        if self.has_failed {
            self.failures.increment(1);
        }
    }
}

/// Registers etcd's version and feature gates.
fn register_etcd_profile(profile: EtcdProfile) {
    catalog::SERVER_VERSION
        .with_labels([profile.version.server_version()])
        .set(1.0);
    catalog::CLUSTER_VERSION
        .with_labels([profile.version.major_minor()])
        .set(1.0);

    for (name, stage, is_enabled) in [
        ("CompactHashCheck", "ALPHA", false),
        ("FastLeaseKeepAlive", "BETA", true),
        (
            "InitialCorruptCheck",
            "ALPHA",
            profile.initial_corrupt_check,
        ),
        ("LeaseCheckpoint", "ALPHA", false),
        ("LeaseCheckpointPersist", "ALPHA", false),
        ("PriorityRequest", "ALPHA", false),
        ("SetMemberLocalAddr", "ALPHA", false),
        ("StopGRPCServiceOnDefrag", "ALPHA", false),
        ("TxnModeWriteWithSharedBuffer", "BETA", false),
    ] {
        catalog::SERVER_FEATURE_ENABLED
            .with_labels([name, stage])
            .set(u8::from(is_enabled));
    }
}
