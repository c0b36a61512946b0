//! Backups that are compressed, archived or piped, and files that are not backups.
//!
//! `capped::run` runs `quorate` with limits on memory and file size. A restore puts the backup into
//! the data directory as `restore.quorate`; `restore.quorate.part` marks an unfinished one.

use std::fs;
use std::io::{self, Read, Write};
use std::path::Path;

use flate2::{Compression, write::GzEncoder};
use quorate_harness::Execute;
use zip::{ZipWriter, write::SimpleFileOptions};

use super::capped;

const EXIT_FAILURE: i32 = 1;
const ETCDCTL_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/etcdctl");
const FIXTURES_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures");

fn capture_stdout(program: &str, args: &[&str]) -> Vec<u8> {
    let output = std::process::Command::new(program).args(args).run();
    assert!(output.status.success(), "{program}: {output:?}");
    output.stdout
}

/// A backup in the format of etcd.
fn etcd_backup() -> Vec<u8> {
    capture_stdout("gzip", &["-dc", &format!("{ETCDCTL_DIR}/lone-child.db.gz")])
}

/// An archive of tar and gzip, with a backup in the format of release 0.1.
fn legacy_archive_path() -> String {
    format!("{FIXTURES_DIR}/0.1.0/backup.tar.gz")
}

fn legacy_backup() -> Vec<u8> {
    capture_stdout("tar", &["-xzOf", &legacy_archive_path(), "backup.db"])
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut writer = GzEncoder::new(Vec::new(), Compression::fast());
    writer.write_all(bytes).unwrap();
    writer.finish().unwrap()
}

/// Packs files into a zip archive. As in the backups of k3s, each file's length follows its data.
fn zip(files: &[&[u8]]) -> Vec<u8> {
    let mut writer = ZipWriter::new_stream(Vec::new());
    for (number, bytes) in files.iter().enumerate() {
        let name = format!("etcd-snapshot-server-{number}");
        writer
            .start_file(name, SimpleFileOptions::default())
            .unwrap();
        writer.write_all(bytes).unwrap();
    }
    writer.finish().unwrap().into_inner()
}

fn file_names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect()
}

/// Checks that a failed restore has left only its empty marker file, and removes the directory.
fn check_and_remove_failed_restore(data_dir: &Path) {
    let marker = data_dir.join("restore.quorate.part");
    assert_eq!(fs::read(&marker).unwrap(), b"");
    fs::remove_file(marker).unwrap();
    fs::remove_dir(data_dir).unwrap();
}

#[test]
fn compressed_or_piped_backup_is_read_like_the_plain_file() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    for plain in [etcd_backup(), legacy_backup()] {
        fs::write(dir.join("backup"), &plain).unwrap();
        let expected =
            capped::run(dir, &["snapshot", "status", "backup"], io::empty()).assert_success();

        let (first_half, second_half) = plain.split_at(plain.len() / 2);
        for bytes in [
            gzip(&plain),
            [gzip(first_half), gzip(second_half)].concat(),
            zip(&[&plain]),
            zip(&[b"state of an installer", &plain]),
            plain.clone(),
        ] {
            fs::write(dir.join("backup"), &bytes).unwrap();
            for file in ["backup", "/dev/stdin"] {
                assert_eq!(
                    capped::run(dir, &["snapshot", "status", file], &*bytes).assert_success(),
                    expected
                );

                capped::run(
                    dir,
                    &["snapshot", "restore", file, "--data-dir=new"],
                    &*bytes,
                )
                .assert_success();
                let mut restored = file_names(&dir.join("new"));
                restored.sort();
                assert_eq!(restored, ["restore.quorate", "restore.quorate.json"]);
                assert!(fs::read(dir.join("new/restore.quorate")).unwrap() == plain);
                fs::remove_dir_all(dir.join("new")).unwrap();
                assert_eq!(file_names(dir), ["backup"]);
            }
        }
    }
}

#[test]
fn invalid_backup_is_rejected_with_its_cause_and_leaves_only_a_marker() {
    let plain = etcd_backup();
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let first_half = |bytes: Vec<u8>| bytes[..bytes.len() / 2].to_vec();
    let mut corrupt = plain.clone();
    *corrupt.last_mut().unwrap() ^= 1;

    // The byte strings for zstd, xz and bzip2 begin with the magic numbers of those formats.
    for (bytes, cause) in [
        (Vec::new(), "it is empty"),
        (
            b"a,b\n1,2\n".to_vec(),
            "neither a backup nor an etcd database",
        ),
        (
            b"\x28\xb5\x2f\xfd\x24\0\x01\0\0".to_vec(),
            "packed with zstd",
        ),
        (b"\xfd7zXZ\0\0\x04".to_vec(), "packed with xz"),
        (b"BZh91AY&SY".to_vec(), "packed with bzip2"),
        (
            capture_stdout("gzip", &["-dc", &legacy_archive_path()]),
            "packed with tar",
        ),
        (
            fs::read(legacy_archive_path()).unwrap(),
            "packed with tar, and then with gzip",
        ),
        (zip(&[&gzip(&plain)]), "packed with gzip, and then with zip"),
        (gzip(b"text"), "packed with gzip, but contains no backup"),
        (zip(&[&plain, &plain]), "zip archive with 2 backups"),
        (
            first_half(gzip(&plain)),
            "packed with gzip, and cannot be unpacked",
        ),
        (
            first_half(zip(&[&plain])),
            "packed with zip, and cannot be unpacked",
        ),
        (gzip(&corrupt), "its hash does not match"),
    ] {
        fs::write(dir.join("file"), bytes).unwrap();
        for command in [
            &["status", "file"][..],
            &["restore", "file", "--data-dir=new"],
        ] {
            capped::run(dir, &[&["snapshot"], command].concat(), io::empty())
                .assert_failure(EXIT_FAILURE, cause);
        }
        check_and_remove_failed_restore(&dir.join("new"));
        assert_eq!(file_names(dir), ["file"]);
    }
}

#[test]
fn endless_input_and_compression_bombs_do_not_fill_the_disk() {
    let plain = etcd_backup();
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    // This unpacks to 1,000 MiB of zeros.
    let bomb = gzip(&vec![0; 1 << 20]).repeat(1_000);

    // Each input is this prefix, followed by endless zeros.
    for (prefix, cause) in [
        (Vec::new(), "neither a backup nor an etcd database"),
        (bomb.clone(), "contains no backup"),
        (plain.clone(), "longer than the limit"),
        ([gzip(&plain), bomb].concat(), "longer than the limit"),
        (zip(&[&plain]), "longer than the limit"),
        // The magic number of a zip archive.
        (b"PK\x03\x04".to_vec(), "longer than the limit"),
        (legacy_backup(), "there is data after its end"),
    ] {
        for command in ["status", "restore"] {
            let input = prefix.as_slice().chain(io::repeat(0));
            capped::run(dir, &["snapshot", command, "/dev/stdin"], input)
                .assert_failure(EXIT_FAILURE, cause);
        }
        check_and_remove_failed_restore(&dir.join("default.quorate"));
        assert_eq!(file_names(dir), [""; 0]);
    }
}

#[test]
fn a_backup_that_does_not_fit_leaves_only_the_mark_of_an_unfinished_restore() {
    let prefix = oversized_meta_page(&etcd_backup());
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let input = || prefix.as_slice().chain(io::repeat(0));

    capped::run(dir, &["snapshot", "status", "/dev/stdin"], input())
        .assert_failure(EXIT_FAILURE, "are free");
    assert_eq!(file_names(dir), [""; 0]);

    capped::run(
        dir,
        &["snapshot", "restore", "/dev/stdin", "--data-dir=new"],
        input(),
    )
    .assert_failure(EXIT_FAILURE, "are free");
    assert_eq!(file_names(&dir.join("new")), ["restore.quorate.part"]);
    assert_eq!(fs::read(dir.join("new/restore.quorate.part")).unwrap(), b"");
}

/// The first meta page of a database, with 2^40 pages and a matching FNV-1a hash.
fn oversized_meta_page(backup: &[u8]) -> Vec<u8> {
    const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const FNV_PRIME: u64 = 0x100_0000_01b3;

    // Bytes 56..64 are the page count. The hash covers bytes 16..72, and follows them.
    let mut page = backup[..72].to_vec();
    page[56..64].copy_from_slice(&(1_u64 << 40).to_le_bytes());

    let hash = page[16..].iter().fold(FNV_OFFSET_BASIS, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME)
    });
    page.extend(hash.to_le_bytes());
    page
}
