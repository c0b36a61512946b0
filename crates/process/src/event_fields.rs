//! Collects the fields of a log event with their types, for the JSON logs of the servers and the
//! examples.

use std::fmt::Debug;

use tracing::{
    Event,
    field::{Field, Visit},
};

/// The names and values of an event's fields, in order. `V` is a JSON value, such as
/// `serde_json::Value`.
pub fn event_fields<V>(event: &Event<'_>) -> Vec<(&'static str, V)>
where
    V: From<String> + From<bool> + From<i64> + From<u64> + From<f64>,
{
    let mut fields = FieldCollector::<V>(Vec::new());
    event.record(&mut fields);
    fields.0
}

struct FieldCollector<V>(Vec<(&'static str, V)>);

impl<V: From<String> + From<bool> + From<i64> + From<u64> + From<f64>> Visit for FieldCollector<V> {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.0.push((field.name(), V::from(format!("{value:?}"))));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.push((field.name(), V::from(value.to_owned())));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.0.push((field.name(), V::from(value)));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.0.push((field.name(), V::from(value)));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.0.push((field.name(), V::from(value)));
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.0.push((field.name(), V::from(value)));
    }
}
