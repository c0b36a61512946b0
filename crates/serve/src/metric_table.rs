//! Declares each metric of a server once, in a table from which the reference is generated.
//!
//! A server records a metric through its constant in the table, instead of the macros of the crate
//! `metrics`. The reference therefore also knows the metrics that appear only after an event, and
//! the compiler checks the type and the number of labels.

use std::marker::PhantomData;

use metrics::{Counter, Gauge, Histogram, Label, SharedString};

/// Defines a `Metric` constant for each row, the list `METRICS`, and the function `describe`,
/// which gives the help texts to the current recorder. A row has this form:
///
/// ```text
/// REQUESTS: Counter["method", "status"] = "requests_total", "Requests by method and status.";
/// ```
#[macro_export]
macro_rules! metric_table {
    ($(
        $(#[$meta:meta])*
        $constant:ident: $handle:ident[$($label:literal),*] = $name:expr, $help:literal;
    )*) => {
        $(
            $(#[$meta])*
            pub(crate) const $constant:
                $crate::Metric<$handle, { <[&str]>::len(&[$($label),*]) }> =
                $crate::Metric::new($name, [$($label),*]);
        )*

        /// Every metric of this server.
        pub const METRICS: &[$crate::MetricInfo] = &[$(
            $crate::MetricInfo {
                name: $name,
                kind: <$handle as $crate::Handle>::KIND,
                labels: &[$($label),*],
                help: $help,
            }
        ),*];

        /// Gives all help texts to the current recorder, which shows those of its own metrics.
        pub(crate) fn describe() {
            METRICS.iter().for_each($crate::MetricInfo::describe);
        }
    };
}

/// The type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricKind {
    /// A number that only grows.
    Counter,
    /// A current value.
    Gauge,
    /// A distribution of values.
    Histogram,
}

impl MetricKind {
    /// The name of the type in Prometheus' text format.
    pub fn as_str(self) -> &'static str {
        match self {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
            MetricKind::Histogram => "histogram",
        }
    }
}

/// A metric as `/metrics` and the reference describe it.
#[derive(Clone, Copy, Debug)]
pub struct MetricInfo {
    /// The complete name.
    pub name: &'static str,
    /// The type.
    pub kind: MetricKind,
    /// The names of the labels that its series can have.
    pub labels: &'static [&'static str],
    /// What the metric measures.
    pub help: &'static str,
}

impl MetricInfo {
    /// Describes a counter.
    pub const fn counter(
        name: &'static str,
        labels: &'static [&'static str],
        help: &'static str,
    ) -> Self {
        MetricInfo {
            name,
            kind: MetricKind::Counter,
            labels,
            help,
        }
    }

    /// Describes a gauge.
    pub const fn gauge(
        name: &'static str,
        labels: &'static [&'static str],
        help: &'static str,
    ) -> Self {
        MetricInfo {
            name,
            kind: MetricKind::Gauge,
            labels,
            help,
        }
    }

    /// Describes a histogram.
    pub const fn histogram(
        name: &'static str,
        labels: &'static [&'static str],
        help: &'static str,
    ) -> Self {
        MetricInfo {
            name,
            kind: MetricKind::Histogram,
            labels,
            help,
        }
    }

    /// Gives the help text to the current recorder.
    pub fn describe(&self) {
        match self.kind {
            MetricKind::Counter => metrics::describe_counter!(self.name, self.help),
            MetricKind::Gauge => metrics::describe_gauge!(self.name, self.help),
            MetricKind::Histogram => metrics::describe_histogram!(self.name, self.help),
        }
    }
}

/// A type of the crate `metrics` through which one series is updated.
pub trait Handle {
    /// The type of the series.
    const KIND: MetricKind;

    /// Finds or creates the series in the current recorder.
    fn register(name: &'static str, labels: Vec<Label>) -> Self;
}

impl Handle for Counter {
    const KIND: MetricKind = MetricKind::Counter;

    fn register(name: &'static str, labels: Vec<Label>) -> Self {
        metrics::counter!(name, labels)
    }
}

impl Handle for Gauge {
    const KIND: MetricKind = MetricKind::Gauge;

    fn register(name: &'static str, labels: Vec<Label>) -> Self {
        metrics::gauge!(name, labels)
    }
}

impl Handle for Histogram {
    const KIND: MetricKind = MetricKind::Histogram;

    fn register(name: &'static str, labels: Vec<Label>) -> Self {
        metrics::histogram!(name, labels)
    }
}

/// A row of a server's table: a metric with handles of type `H`, and with `LABELS` labels.
#[derive(Debug)]
pub struct Metric<H, const LABELS: usize> {
    name: &'static str,
    labels: [&'static str; LABELS],
    handle: PhantomData<fn() -> H>,
}

impl<H: Handle, const LABELS: usize> Metric<H, LABELS> {
    /// Only for `metric_table!`, which also lists the metric.
    pub const fn new(name: &'static str, labels: [&'static str; LABELS]) -> Self {
        Metric {
            name,
            labels,
            handle: PhantomData,
        }
    }

    /// The complete name.
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// The series with these label values, in the order of the table, in the current recorder.
    pub fn with_labels(&self, values: [impl Into<SharedString>; LABELS]) -> H {
        let pairs = self.labels.into_iter().zip(values);
        let labels = pairs.map(|(label, value)| Label::new(label, value));
        H::register(self.name, labels.collect())
    }
}

impl<H: Handle> Metric<H, 0> {
    /// The metric's only series, in the current recorder.
    pub fn handle(&self) -> H {
        H::register(self.name, Vec::new())
    }
}
