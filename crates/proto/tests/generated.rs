//! Checks that the code in `src/generated` matches the files in `proto/`. The code is checked in,
//! so that building Quorate requires neither protoc nor the crates that replace it. After a change
//! in `proto/`, generate it again:
//!
//! ```sh
//! UPDATE_GENERATED=1 cargo test --workspace --test generated
//! ```

use std::{collections::BTreeMap, ffi::OsString, fs, io, path::Path};

use prost::Message;

const PROTO_FILES: [&str; 6] = [
    "proto/etcd/auth.proto",
    "proto/etcd/election.proto",
    "proto/etcd/kv.proto",
    "proto/etcd/lock.proto",
    "proto/etcd/rpc.proto",
    "proto/quorate/peer.proto",
];

fn read_files(dir: &Path) -> io::Result<BTreeMap<OsString, Vec<u8>>> {
    let files = fs::read_dir(dir)?;
    files
        .map(|file| file.and_then(|file| Ok((file.file_name(), fs::read(file.path())?))))
        .collect()
}

/// Rewrites tonic's output so that unary calls use one codec for all messages, see `src/codec.rs`.
fn insert_erased_codec(code: &str) -> String {
    const CODEC: &str = "crate::codec::Codec::default()";
    // Each method creates its codec once, so the text after a match is the rest of that method.
    let mut methods = code.split(CODEC);
    let mut output = methods.next().unwrap_or_default().to_owned();

    for method in methods {
        let rewritten = method
            .replacen(
                "grpc.unary(method, req)",
                "grpc.unary(crate::codec::ErasedUnaryService::new(method), req)",
                1,
            )
            .replacen(
                "self.inner.unary(req, path, codec).await",
                "crate::codec::decode_response(self.inner.unary(req.map(crate::codec::ErasedMessage::new), path, codec).await)",
                1,
            );
        // A method in which nothing was replaced is a streaming one, and keeps its codec.
        output += if rewritten == method {
            CODEC
        } else {
            "crate::codec::ErasedCodec"
        };
        output += &rewritten;
    }
    output
}

#[test]
fn generated_code_is_up_to_date() {
    let dir = tempfile::tempdir().unwrap();
    let descriptors = protox::compile(PROTO_FILES, ["proto"]).unwrap();

    // Every node decodes the descriptors, and has no use for their comments.
    let mut without_comments = descriptors.clone();
    for file in &mut without_comments.file {
        file.source_code_info = None;
    }
    fs::write(
        dir.path().join("descriptors.bin"),
        without_comments.encode_to_vec(),
    )
    .unwrap();

    tonic_prost_build::configure()
        .bytes(".")
        .codec_path("crate::codec::Codec")
        .out_dir(dir.path())
        .compile_fds(descriptors)
        .unwrap();

    let checked_in_dir = Path::new("src/generated");
    let mut generated = read_files(dir.path()).unwrap();
    for (_, code) in generated
        .iter_mut()
        .filter(|(name, _)| *name != "descriptors.bin")
    {
        *code = insert_erased_codec(std::str::from_utf8(code).unwrap()).into_bytes();
    }

    if std::env::var_os("UPDATE_GENERATED").is_some() {
        for (name, bytes) in &generated {
            fs::write(checked_in_dir.join(name), bytes).unwrap();
        }
    }

    let checked_in = read_files(checked_in_dir).unwrap();
    assert!(
        checked_in.keys().eq(generated.keys()),
        "{:?}",
        checked_in.keys()
    );
    for (name, bytes) in generated {
        assert!(
            checked_in[&name] == bytes,
            "{name:?} is out of date: see the top of this file"
        );
    }
}
