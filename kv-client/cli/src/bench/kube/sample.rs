//! Sample pods from a real cluster, and the offsets of the fields that differ between pods.
//!
//! The files in `samples/` are values that the API server of Kubernetes 1.34.3 stored, with their
//! managed fields: `k8s\0`, then protobuf. To take them again, run `scripts/kubernetes up`, create
//! two deployments, a daemon set and a job with the label `app`, and read their pods below
//! `/registry/pods/`. That cluster has no kubelet, so patch the status with the field manager
//! `kubelet`: running, then not ready, then restarted and ready. The last two versions are the
//! samples. Nodes are named `ip-10-111-201-131` after their address, and the last three numbers of
//! all addresses have three digits.

use std::ops::Range;

/// For each kind of workload, a pod that is not ready, and its next version, which is.
const SAMPLES: [[&[u8]; 2]; 4] = [
    [
        include_bytes!("samples/web-unready.bin"),
        include_bytes!("samples/web-ready.bin"),
    ],
    [
        include_bytes!("samples/api-unready.bin"),
        include_bytes!("samples/api-ready.bin"),
    ],
    [
        include_bytes!("samples/agent-unready.bin"),
        include_bytes!("samples/agent-ready.bin"),
    ],
    [
        include_bytes!("samples/job-unready.bin"),
        include_bytes!("samples/job-ready.bin"),
    ],
];
const MAGIC: &[u8] = b"k8s\0";
/// The protobuf wire type of strings and nested messages.
const LENGTH_DELIMITED: usize = 2;

// Paths of protobuf field numbers. The first number selects the `Pod` in its `runtime.Unknown`
// envelope, and the second its metadata (1), spec (2) or status (3).
const NAME: &[usize] = &[2, 1, 1];
const NAMESPACE: &[usize] = &[2, 1, 3];
pub(super) const UID: &[usize] = &[2, 1, 5];
const CREATION_TIMESTAMP: &[usize] = &[2, 1, 8];
const FIRST_LABEL_VALUE: &[usize] = &[2, 1, 11, 2];
const OWNER_UID: &[usize] = &[2, 1, 13, 4];
pub(super) const NODE_NAME: &[usize] = &[2, 2, 10];
pub(super) const HOST_IP: &[usize] = &[2, 3, 5];
const POD_IP: &[usize] = &[2, 3, 6];
const START_TIME: &[usize] = &[2, 3, 7];
const IMAGE_ID: &[usize] = &[2, 3, 8, 7];
pub(super) const CONTAINER_ID: &[usize] = &[2, 3, 8, 8];

/// The length of the random end of a generated name.
const SUFFIX_BYTES: usize = 5;
const SHA256_DIGITS: usize = 64;
/// The length of `111.201.131`.
const LAST_THREE_OCTETS_BYTES: usize = 11;
/// The length of the seconds since 1970 as a varint, until the year 3058.
pub(super) const SECONDS_BYTES: usize = 5;

/// A string field that differs between pods.
#[derive(Clone, Copy, Debug)]
pub(super) enum FieldKind {
    Namespace,
    App,
    TemplateHash,
    OwnerUid,
    ImageDigest,
    NameSuffix,
    Uid,
    VolumeSuffix,
    Node,
    PodIp,
    ContainerId,
}

/// All occurrences of one string in a sample.
pub(super) struct StringField {
    pub(super) kind: FieldKind,
    pub(super) length: usize,
    pub(super) offsets: Vec<usize>,
}

/// The offset of a timestamp's seconds in a sample.
pub(super) struct TimestampField {
    pub(super) offset: usize,
    /// The seconds since the pod's creation, or `None` for the time of the latest change.
    pub(super) age_s: Option<u64>,
}

pub(super) struct Sample {
    pub(super) bytes: &'static [u8],
    pub(super) namespace: Range<usize>,
    pub(super) name: Range<usize>,
    pub(super) strings: Vec<StringField>,
    pub(super) timestamps: Vec<TimestampField>,
}

impl Sample {
    pub(super) fn load_all() -> [[Sample; 2]; 4] {
        SAMPLES.map(|versions| versions.map(Sample::new))
    }

    fn new(bytes: &'static [u8]) -> Sample {
        let first_occurrence = |path| {
            let text = find_field(bytes, path);
            let offset = find_offsets(bytes, text)[0];
            offset..offset + text.len()
        };

        Sample {
            bytes,
            namespace: first_occurrence(NAMESPACE),
            name: first_occurrence(NAME),
            strings: find_strings(bytes),
            timestamps: find_timestamps(bytes),
        }
    }
}

fn find_strings(pod: &[u8]) -> Vec<StringField> {
    let field_suffix = |path, length: usize| {
        let text = find_field(pod, path);
        &text[text.len() - length..]
    };
    let bytes_after =
        |marker: &[u8]| Some(&pod[find_offsets(pod, marker).first()? + marker.len()..]);

    // The key of the label pod-template-hash or controller-revision-hash is followed by the tag of
    // its value (0x12), one byte with the value's length, and the value.
    let template_hash = bytes_after(b"-hash\x12").map(|rest| {
        let length = usize::from(rest[0]);
        &rest[1..=length]
    });
    let volume_suffix = bytes_after(b"kube-api-access-").map(|rest| &rest[..SUFFIX_BYTES]);

    let common_fields = [
        (FieldKind::Namespace, find_field(pod, NAMESPACE)),
        (FieldKind::App, find_field(pod, FIRST_LABEL_VALUE)),
        (FieldKind::OwnerUid, find_field(pod, OWNER_UID)),
        (
            FieldKind::ImageDigest,
            field_suffix(IMAGE_ID, SHA256_DIGITS),
        ),
        (FieldKind::NameSuffix, field_suffix(NAME, SUFFIX_BYTES)),
        (FieldKind::Uid, find_field(pod, UID)),
        (
            FieldKind::Node,
            field_suffix(NODE_NAME, LAST_THREE_OCTETS_BYTES),
        ),
        (
            FieldKind::Node,
            field_suffix(HOST_IP, LAST_THREE_OCTETS_BYTES),
        ),
        (
            FieldKind::PodIp,
            field_suffix(POD_IP, LAST_THREE_OCTETS_BYTES),
        ),
        (
            FieldKind::ContainerId,
            field_suffix(CONTAINER_ID, SHA256_DIGITS),
        ),
    ];

    common_fields
        .into_iter()
        .chain(template_hash.map(|text| (FieldKind::TemplateHash, text)))
        .chain(volume_suffix.map(|text| (FieldKind::VolumeSuffix, text)))
        .map(|(kind, text)| StringField {
            kind,
            length: text.len(),
            offsets: find_offsets(pod, text),
        })
        .collect()
}

fn find_timestamps(pod: &[u8]) -> Vec<TimestampField> {
    let decode_seconds = |mut bytes: &[u8]| read_varint(&mut bytes) as u64;
    // The first byte of a timestamp is the tag of its seconds.
    let [created, started] =
        [CREATION_TIMESTAMP, START_TIME].map(|path| decode_seconds(&find_field(pod, path)[1..]));

    // A timestamp is encoded as its length (8), the tag of field 1 (8), the seconds, the tag of
    // field 2 (0x10), and the nanoseconds (0).
    const PREFIX_BYTES: usize = 2;
    const NANOS_FIELD_BYTES: usize = 2;
    let windows = pod
        .windows(PREFIX_BYTES + SECONDS_BYTES + NANOS_FIELD_BYTES)
        .enumerate();
    windows
        .filter(|(_, bytes)| matches!(bytes, [8, 8, .., 0x10, 0]))
        .map(|(offset, bytes)| {
            let time = decode_seconds(&bytes[PREFIX_BYTES..]);
            TimestampField {
                offset: offset + PREFIX_BYTES,
                // Any time after the pod's start is treated as the time of its latest change.
                age_s: (time <= started).then(|| time - created),
            }
        })
        .collect()
}

fn find_offsets(pod: &[u8], text: &[u8]) -> Vec<usize> {
    let windows = pod.windows(text.len()).enumerate();
    windows
        .filter(|(_, bytes)| *bytes == text)
        .map(|(offset, _)| offset)
        .collect()
}

/// Returns the contents of the first field at this path of protobuf field numbers. Panics if there
/// is none, so use it only on the samples and on pods made from them.
pub(super) fn find_field<'a>(pod: &'a [u8], path: &[usize]) -> &'a [u8] {
    path.iter()
        .fold(&pod[MAGIC.len()..], |mut message, number| {
            loop {
                // Pods have only varints, and fields with a length. For a varint field, `length`
                // is its value, so reading it skips the field.
                let tag = read_varint(&mut message);
                let length = read_varint(&mut message);
                let field_number = tag >> 3;
                let wire_type = tag & 7;

                if wire_type == LENGTH_DELIMITED {
                    let (content, rest) = message.split_at(length);
                    if field_number == *number {
                        return content;
                    }
                    message = rest;
                }
            }
        })
}

#[allow(clippy::expect_used, reason = "the samples are constants")]
fn read_varint(bytes: &mut &[u8]) -> usize {
    prost::decode_length_delimiter(bytes).expect("the samples are valid")
}
