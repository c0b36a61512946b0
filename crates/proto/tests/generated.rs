//! Checks that the code in `src/generated` matches the files in `proto/`. The code is checked in,
//! so that building Quorate requires neither protoc nor the crates that replace it. After a change
//! in `proto/`, generate it again:
//!
//! ```sh
//! UPDATE_GENERATED=1 cargo test --workspace --test generated
//! ```

use std::{collections::BTreeMap, ffi::OsString, fs, io, path::Path};

use prost::Message;

const FILES: [&str; 6] = [
    "proto/etcd/auth.proto",
    "proto/etcd/election.proto",
    "proto/etcd/kv.proto",
    "proto/etcd/lock.proto",
    "proto/etcd/rpc.proto",
    "proto/quorate/peer.proto",
];

fn contents(dir: &Path) -> io::Result<BTreeMap<OsString, Vec<u8>>> {
    let files = fs::read_dir(dir)?;
    files
        .map(|file| file.and_then(|file| Ok((file.file_name(), fs::read(file.path())?))))
        .collect()
}

/// Lets unary calls use one codec for all messages, see `src/codec.rs`.
fn with_erased_messages(code: &str) -> String {
    const CODEC: &str = "crate::codec::Codec::default()";
    let mut methods = code.split(CODEC);
    let mut erased = methods.next().unwrap_or_default().to_owned();
    for method in methods {
        let unary = method
            .replacen(
                "grpc.unary(method, req)",
                "grpc.unary(crate::codec::Unary::new(method), req)",
                1,
            )
            .replacen(
                "self.inner.unary(req, path, codec).await",
                "crate::codec::decoded(self.inner.unary(req.map(crate::codec::Outgoing::new), path, codec).await)",
                1,
            );
        erased += if unary == method {
            CODEC
        } else {
            "crate::codec::Erased"
        };
        erased += &unary;
    }
    erased
}

#[test]
fn generated_code_is_up_to_date() {
    let dir = tempfile::tempdir().unwrap();
    let mut descriptors = protox::compile(FILES, ["proto"]).unwrap();
    fs::write(
        dir.path().join("descriptors.bin"),
        descriptors.encode_to_vec(),
    )
    .unwrap();
    // The released struct cannot grow, so nodes append this field to it: see `LaterFields` in
    // `src/codec.rs`.
    for file in &mut descriptors.file {
        file.message_type
            .retain(|message| message.name() != "DowngradeInfo");
        for message in &mut file.message_type {
            message
                .field
                .retain(|field| field.name() != "downgradeInfo");
        }
    }
    tonic_prost_build::configure()
        .bytes(".")
        .codec_path("crate::codec::Codec")
        .out_dir(dir.path())
        .compile_fds(descriptors)
        .unwrap();
    let kept = Path::new("src/generated");
    let mut generated = contents(dir.path()).unwrap();
    for (_, code) in generated
        .iter_mut()
        .filter(|(name, _)| *name != "descriptors.bin")
    {
        *code = with_erased_messages(std::str::from_utf8(code).unwrap()).into_bytes();
    }
    if std::env::var_os("UPDATE_GENERATED").is_some() {
        for (name, bytes) in &generated {
            fs::write(kept.join(name), bytes).unwrap();
        }
    }
    let kept = contents(kept).unwrap();
    assert!(kept.keys().eq(generated.keys()), "{:?}", kept.keys());
    for (name, bytes) in generated {
        assert!(
            kept[&name] == bytes,
            "{name:?} is out of date: see the top of this file"
        );
    }
}
