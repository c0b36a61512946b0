//! Makes any number of different pods from the samples, which are encoded pods of a real cluster.
//!
//! A pod is a function of its number and version, so a run can update what an earlier one created,
//! and nothing is kept in memory. Generating one copies a sample and overwrites a few hundred bytes
//! in place. Fields vary as they do in a real cluster: replicas share names, owner and image, and
//! each pod has its own IDs, address and times.

use bytes::Bytes;

use super::sample::{FieldKind, SECONDS_BYTES, Sample};

/// The number of pods of each workload, such as a deployment or a job.
const REPLICAS_PER_WORKLOAD: u64 = 20;
/// This many workloads create their pods at once, so that consecutive writes are not more alike
/// than others.
const CONCURRENT_WORKLOADS: u64 = 50;
/// The number of namespaces over which the workloads of one kind are spread.
const NAMESPACES_PER_KIND: u64 = 128;
/// The largest number of nodes that Kubernetes supports.
const NODE_COUNT: u64 = 5_000;
/// Workloads are created within 90 days from October 2025.
const CREATION_PERIOD_START_S: u64 = 1_760_000_000;
const CREATION_PERIOD_S: u64 = 90 * 24 * HOUR_S;
const HOUR_S: u64 = 3_600;

/// A pod takes up to this many times as long to start as its sample did.
const START_SLOWDOWN_MAX: u64 = 20;

/// The characters of generated names in Kubernetes.
const NAME_ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";
const LETTERS: &[u8; 26] = b"abcdefghijklmnopqrstuvwxyz";
const HEX: &[u8; 16] = b"0123456789abcdef";
/// The distance between the name suffixes of consecutive pods. It has no factor in common with the
/// number of suffixes, so that 14 million consecutive pods have different ones.
const SUFFIX_STEP: u64 = 8_868_113;

pub(super) struct PodGenerator {
    /// For each kind of workload, a pod that is not ready and one that is.
    samples: [[Sample; 2]; 4],
    prefix: String,
    /// Whether values are random bytes of the same length.
    is_random: bool,
}

impl PodGenerator {
    pub(super) fn new(prefix: &str, is_random: bool) -> PodGenerator {
        PodGenerator {
            samples: Sample::load_all(),
            prefix: prefix.to_owned(),
            is_random,
        }
    }

    /// The key and value of a pod. It is ready in odd versions, each time with a new container.
    pub(super) fn generate(&self, number: u64, version: u64) -> (Bytes, Bytes) {
        // Pods are assigned round-robin to a group of `CONCURRENT_WORKLOADS` workloads. When each
        // of them has all its replicas, the next group begins.
        let pods_per_group = REPLICAS_PER_WORKLOAD * CONCURRENT_WORKLOADS;
        let first_workload_of_group = number / pods_per_group * CONCURRENT_WORKLOADS;
        let workload = first_workload_of_group + number % CONCURRENT_WORKLOADS;
        let workload_kind = workload % self.samples.len() as u64;
        let [unready, ready] = &self.samples[workload_kind as usize];
        let sample = if version.is_multiple_of(2) {
            unready
        } else {
            ready
        };
        let pod = PodIdentity {
            number,
            version,
            workload,
            workload_kind,
        };

        let mut value = sample.bytes.to_vec();
        for field in &sample.strings {
            // Write the first occurrence, and copy it over the others.
            let first = field.offsets[0]..field.offsets[0] + field.length;
            pod.write_field(field.kind, &mut value[first.clone()]);
            for offset in &field.offsets[1..] {
                value.copy_within(first.clone(), *offset);
            }
        }
        for time in &sample.timestamps {
            write_seconds_varint(
                pod.timestamp_s(time.age_s),
                &mut value[time.offset..][..SECONDS_BYTES],
            );
        }

        let namespace = &value[sample.namespace.clone()];
        let name = &value[sample.name.clone()];
        let key = [self.prefix.as_bytes(), namespace, b"/", name].concat();
        if self.is_random {
            SplitMix64::from_seeds([number, version]).fill(&mut value);
        }

        (key.into(), value.into())
    }
}

/// The numbers from which all variable fields of a pod are derived.
struct PodIdentity {
    number: u64,
    version: u64,
    workload: u64,
    /// The kind of workload, as an index into the samples.
    workload_kind: u64,
}

impl PodIdentity {
    /// Overwrites the sample's text with this pod's value of the field, which has the same length.
    /// Each value is derived from a seed. Pods with the same seed, such as the replicas of a
    /// workload, get the same value.
    fn write_field(&self, field_kind: FieldKind, text: &mut [u8]) {
        let rng_for = |seed| SplitMix64::from_seeds([field_kind as u64, seed]);
        match field_kind {
            FieldKind::Namespace => {
                let namespace = rng_for(self.workload).next() % NAMESPACES_PER_KIND;
                rng_for(self.workload_kind * NAMESPACES_PER_KIND + namespace)
                    .fill_from_alphabet(LETTERS, text);
            }
            FieldKind::App => rng_for(self.workload).fill_from_alphabet(LETTERS, text),
            FieldKind::TemplateHash => {
                rng_for(self.workload).fill_from_alphabet(NAME_ALPHABET, text)
            }
            FieldKind::OwnerUid => rng_for(self.workload).fill_uuid(text),
            FieldKind::ImageDigest => rng_for(self.workload).fill_from_alphabet(HEX, text),
            FieldKind::NameSuffix => write_digits(self.number * SUFFIX_STEP, NAME_ALPHABET, text),
            FieldKind::Uid => rng_for(self.number).fill_uuid(text),
            FieldKind::VolumeSuffix => rng_for(self.number).fill_from_alphabet(NAME_ALPHABET, text),
            FieldKind::Node => {
                let node = rng_for(self.number).next() % NODE_COUNT;
                rng_for(node).fill_ip_octets(text);
            }
            FieldKind::PodIp => rng_for(self.number).fill_ip_octets(text),
            FieldKind::ContainerId => {
                // A new container starts in each odd version, and remains in the next one.
                let container = self.version.div_ceil(2);
                SplitMix64::from_seeds([field_kind as u64, self.number, container])
                    .fill_from_alphabet(HEX, text);
            }
        }
    }

    /// A time in seconds since 1970. For a startup event, `age_s` is how long after its creation
    /// the sample pod reached it. `None` selects the time of the pod's latest change.
    fn timestamp_s(&self, age_s: Option<u64>) -> u64 {
        let mut rng = SplitMix64::from_seeds([self.number]);
        let workload_created_s = CREATION_PERIOD_START_S
            + SplitMix64::from_seeds([self.workload]).next() % CREATION_PERIOD_S;
        let pod_created_s = workload_created_s + rng.next() % HOUR_S;
        match age_s {
            Some(age_s) => {
                let slowdown = 1 + rng.next() % START_SLOWDOWN_MAX;
                pod_created_s + age_s * slowdown
            }
            // A pod changes once per hour, at a random time within the hour.
            None => {
                let jitter_s = SplitMix64::from_seeds([self.number, self.version]).next() % HOUR_S;
                pod_created_s + self.version * HOUR_S + jitter_s
            }
        }
    }
}

/// Writes a protobuf varint of exactly `SECONDS_BYTES` bytes, so that the pod keeps its length.
fn write_seconds_varint(seconds: u64, varint: &mut [u8]) {
    // Each byte holds 7 bits. Its top bit is set unless it is the last byte.
    for (index, byte) in varint.iter_mut().enumerate() {
        *byte = (seconds >> (7 * index)) as u8 | 0x80;
    }
    varint[SECONDS_BYTES - 1] &= 0x7f;
}

/// Overwrites `text` with the lowest digits of `number` in the alphabet `digits`, the least
/// significant first. Hyphens in `text` are left in place.
fn write_digits<const BASE: usize>(mut number: u64, digits: &[u8; BASE], text: &mut [u8]) {
    for byte in text.iter_mut().filter(|byte| **byte != b'-') {
        *byte = digits[(number % BASE as u64) as usize];
        number /= BASE as u64;
    }
}

/// The SplitMix64 random number generator. Those of `rand` may change between its releases, and the
/// keys would change with them.
struct SplitMix64(u64);

impl SplitMix64 {
    fn from_seeds<const N: usize>(seeds: [u64; N]) -> SplitMix64 {
        SplitMix64(
            seeds
                .iter()
                .fold(0, |state, seed| SplitMix64(state ^ seed).next()),
        )
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn fill(mut self, bytes: &mut [u8]) {
        for chunk in bytes.chunks_mut(8) {
            chunk.copy_from_slice(&self.next().to_le_bytes()[..chunk.len()]);
        }
    }

    fn fill_from_alphabet<const BASE: usize>(mut self, digits: &[u8; BASE], text: &mut [u8]) {
        // One random `u64` is enough for 13 characters: the largest base is 27, and 27^13 < 2^64.
        for chunk in text.chunks_mut(13) {
            write_digits(self.next(), digits, chunk);
        }
    }

    /// Overwrites a UUID with a random one of the form `xxxxxxxx-xxxx-4xxx-Vxxx-xxxxxxxxxxxx`,
    /// where 4 is the version, and the variant V is 8, 9, a or b.
    fn fill_uuid(mut self, text: &mut [u8]) {
        const VERSION_INDEX: usize = 14;
        const VARIANT_INDEX: usize = 19;

        let variant = HEX[8 + self.next() as usize % 4];
        self.fill_from_alphabet(HEX, text);
        text[VERSION_INDEX] = b'4';
        text[VARIANT_INDEX] = variant;
    }

    /// Overwrites each octet of a text such as `111.201.131` with a number from 100 to 249, so that
    /// it keeps three digits. The separators are left in place.
    fn fill_ip_octets(mut self, text: &mut [u8]) {
        for octet in text.chunks_mut(4) {
            write_digits(100 + self.next() % 150, b"0123456789", &mut octet[..3]);
            // `write_digits` puts the least significant digit first.
            octet[..3].reverse();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::io::Write;

    use proptest::prelude::*;

    use super::super::sample::{CONTAINER_ID, HOST_IP, NODE_NAME, UID, find_field};
    use super::*;

    const REALISTIC_VALUES: bool = false;
    const RANDOM_VALUES: bool = true;

    fn deflated_length(bytes: &[u8]) -> usize {
        let mut encoder =
            flate2::write::DeflateEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap().len()
    }

    #[test]
    fn pod_keys_and_ids_are_unique() {
        let pods = PodGenerator::new("p/", REALISTIC_VALUES);
        let mut seen = HashSet::new();
        for number in (0..2_000).chain(99_999_000..100_000_000) {
            let (key, value) = pods.generate(number, 1);
            for text in [
                &key[..],
                find_field(&value, UID),
                find_field(&value, CONTAINER_ID),
            ] {
                assert!(seen.insert(text.to_vec()), "{}", text.escape_ascii());
            }
        }
    }

    #[test]
    fn update_keeps_pod_identity_and_changes_status() {
        let pods = PodGenerator::new("p/", REALISTIC_VALUES);
        let config = ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        };

        proptest!(config, |(number in 0..100_000_000_u64, version in 1..10_000_u64)| {
            let (key, old) = pods.generate(number, version);
            let (same_key, new) = pods.generate(number, version + 1);

            prop_assert_eq!(key, same_key);
            prop_assert_ne!(&old, &new);
            for path in [UID, NODE_NAME, HOST_IP] {
                prop_assert_eq!(find_field(&old, path), find_field(&new, path));
            }

            let is_restarted = find_field(&old, CONTAINER_ID) != find_field(&new, CONTAINER_ID);
            prop_assert_eq!(is_restarted, version.is_multiple_of(2));

            let address: std::net::Ipv4Addr = str::from_utf8(find_field(&new, HOST_IP)).unwrap().parse().unwrap();
            let node = format!("ip-{address}").replace('.', "-");
            prop_assert_eq!(find_field(&new, NODE_NAME), node.as_bytes());
        });
    }

    #[test]
    fn only_random_values_do_not_compress() {
        let values = |is_random| {
            let pods = PodGenerator::new("p/", is_random);
            let versions = (0..8)
                .flat_map(|number| [1, 2].map(|version| pods.generate(number, version)))
                .map(|(_, value)| value);
            versions.collect::<Vec<_>>().concat()
        };
        let real = values(REALISTIC_VALUES);
        let random = values(RANDOM_VALUES);

        assert_eq!(real.len(), random.len());
        assert!(deflated_length(&real) < real.len() / 2);
        assert!(deflated_length(&random) >= random.len());
    }
}
