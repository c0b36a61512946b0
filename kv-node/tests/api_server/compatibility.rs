//! Checks that docs/reference/etcd-compatibility.md covers all messages, methods and flags of etcd.

use std::process::Command;

use clap::Args;
use prost_reflect::DescriptorPool;

const DOCUMENT: &str = include_str!("../../../docs/reference/etcd-compatibility.md");
/// The flags that have no effect, or are rejected.
const UNSUPPORTED_FLAGS_DOCUMENT: &str = include_str!("../../../docs/reference/etcd-flags.md");

/// The table row with this first cell.
fn find_row(first_cell: &str) -> Option<&'static str> {
    let prefix = format!("| {first_cell} |");
    DOCUMENT.lines().find(|line| line.starts_with(&prefix))
}

fn is_etcd_package(package: &str) -> bool {
    !package.starts_with("quorate") && !package.starts_with("google")
}

#[test]
fn every_field_and_method_is_in_the_document() {
    let pool = DescriptorPool::decode(kv_proto::FILE_DESCRIPTOR_SET).unwrap();
    let messages = pool
        .all_messages()
        .filter(|message| is_etcd_package(message.package_name()))
        .filter(|message| message.fields().any(|field| field.name() != "header"));

    let mut checked_fields = 0;
    for message in messages {
        let row =
            find_row(message.name()).unwrap_or_else(|| panic!("no row for {}", message.name()));
        for field in message.fields() {
            let name = format!("`{}`", field.name());
            assert!(
                row.contains(&name),
                "{} of {}",
                field.name(),
                message.name()
            );
            checked_fields += 1;
        }
    }
    // Guards against a filter that leaves nothing to check.
    assert!(checked_fields > 150, "{checked_fields}");

    let services = pool
        .services()
        .filter(|service| is_etcd_package(service.package_name()));
    for method in services.flat_map(|service| service.methods().collect::<Vec<_>>()) {
        let mut first_cell_words = DOCUMENT
            .lines()
            .filter_map(|line| line.split('|').nth(1))
            .flat_map(|first_cell| first_cell.split([' ', ',']));
        assert!(
            first_cell_words.any(|word| word == method.name()),
            "{}",
            method.name()
        );
    }
}

#[test]
fn every_flag_of_etcd_is_known() {
    if !quorate_oracle::is_installed() {
        return;
    }

    let help = Command::new(quorate_oracle::dir().join("etcd"))
        .arg("--help")
        .output()
        .unwrap();
    let help = String::from_utf8(help.stdout).unwrap() + &String::from_utf8(help.stderr).unwrap();
    let flags: Vec<&str> = help
        .lines()
        .filter_map(|line| line.trim().strip_prefix("--"))
        .filter_map(|flag| flag.split(' ').next())
        // In etcd 3.7, a line that continues a description also begins with `--`. It ends with a
        // parenthesis.
        .filter(|flag| !flag.ends_with(')'))
        .collect();
    assert!(flags.len() > 80, "{help}");

    let node_command = kv_node::cli::Args::augment_args(clap::Command::new("kv-node"));
    for flag in flags {
        let argument = node_command.get_arguments().find(|arg| {
            let aliases = arg.get_all_aliases().unwrap_or_default();
            arg.get_long() == Some(flag) || aliases.contains(&flag)
        });
        let argument = argument.unwrap_or_else(|| panic!("--{flag} is not known"));
        // Flags that are hidden from the help, or are only aliases, must be documented.
        let is_supported = !argument.is_hide_set() && argument.get_long() == Some(flag);

        // etcd 3.6 dropped this prefix from most flags, so either spelling may be documented.
        let unprefixed = flag.strip_prefix("experimental-").unwrap_or(flag);
        let is_listed = |flag: &str| {
            let quoted = format!("`--{flag}`");
            DOCUMENT.contains(&quoted) || UNSUPPORTED_FLAGS_DOCUMENT.contains(&quoted)
        };
        assert!(
            is_supported || is_listed(flag) || is_listed(unprefixed),
            "--{flag} is not in the document"
        );
    }
}
