//! Each test parses the text of a transaction, and checks the resulting request or error.

use std::fmt::Write;

use kv_proto::etcdserverpb::compare::{CompareResult, CompareTarget};
use kv_proto::etcdserverpb::request_op::Request;
use kv_proto::etcdserverpb::{Compare, RequestOp};

use super::read;
use crate::lines::MemoryLines;

fn parse_and_format(text: &str) -> String {
    let prompt = None;
    let script = match read(&mut MemoryLines::new(text.as_bytes()), prompt) {
        Ok(script) => script,
        Err(error) => return format!("error: {error}\n"),
    };

    let mut out = String::new();
    for compare in &script.request.compare {
        writeln!(out, "if   {}", format_compare(compare)).unwrap();
    }
    for (branch, ops) in [
        ("then", &script.request.success),
        ("else", &script.request.failure),
    ] {
        for op in ops {
            writeln!(out, "{branch} {}", format_op(op)).unwrap();
        }
    }
    out
}

fn format_compare(compare: &Compare) -> String {
    let target = CompareTarget::try_from(compare.target).unwrap();
    let result = CompareResult::try_from(compare.result).unwrap();
    format!(
        "{target:?} {:?} {result:?} {:?}",
        compare.key,
        compare.target_union.as_ref().unwrap()
    )
}

fn format_op(op: &RequestOp) -> String {
    match op.request.as_ref().unwrap() {
        Request::RequestRange(get) => {
            format!(
                "get {:?}..{:?} limit {} keys_only {}",
                get.key, get.range_end, get.limit, get.keys_only
            )
        }
        Request::RequestPut(put) => {
            format!("put {:?} = {:?} lease {}", put.key, put.value, put.lease)
        }
        Request::RequestDeleteRange(del) => format!("del {:?}..{:?}", del.key, del.range_end),
        Request::RequestTxn(_) => "txn".to_owned(),
    }
}

#[test]
fn compares_and_both_branches_are_parsed() {
    let text = "mod(\"key1\") > \"0\"\nvalue(key2) != \"a b\"\n\nput key1 \"over \\\"it\\\"\"\nget k --prefix --limit 3\n\n\
                del a b\nput k --lease=ff -- -1\n";
    insta::assert_snapshot!(parse_and_format(text), @r###"
    if   Mod b"key1" Greater ModRevision(0)
    if   Value b"key2" NotEqual Value(b"a b")
    then put b"key1" = b"over \"it\"" lease 0
    then get b"k"..b"l" limit 3 keys_only false
    else del b"a"..b"b"
    else put b"k" = b"-1" lease 255
    "###);
}

#[test]
fn all_compare_targets_are_parsed() {
    let text = "ver(\"k\")=1\nversion(k) < 2\nc(k) > 3\ncreate( \"k\" ) != 4\nm(k) = 5\nval(k) = ''\nlease(k) = ff\n";
    insta::assert_snapshot!(parse_and_format(text), @r###"
    if   Version b"k" Equal Version(1)
    if   Version b"k" Less Version(2)
    if   Create b"k" Greater CreateRevision(3)
    if   Create b"k" NotEqual CreateRevision(4)
    if   Mod b"k" Equal ModRevision(5)
    if   Value b"k" Equal Value(b"")
    if   Lease b"k" Equal Lease(255)
    "###);
}

#[test]
fn parts_may_be_empty_or_missing() {
    assert_eq!(parse_and_format(""), "");
    assert_eq!(parse_and_format("\n\n\n\n"), "");
    assert_eq!(parse_and_format("\n\ndel a"), "else del b\"a\"..b\"\"\n");
}

#[test]
fn quotes_and_escapes_are_decoded() {
    let text = "\nput its \"\\x00\\xff\\n\\\\\"\nput \"\" 'a \\n b'\n";
    insta::assert_snapshot!(parse_and_format(text), @r###"
    then put b"its" = b"\0\xff\n\\" lease 0
    then put b"" = b"a \\n b" lease 0
    "###);
}

#[test]
fn compares_have_three_kinds_of_quotes_or_none() {
    let text =
        "value(`k) \\n`) = `\"v\"`\nvalue(\"\\u00e9\") = 'a b'\nvalue(O'Brien) = {\"x\":1}\n";
    insta::assert_snapshot!(parse_and_format(text), @r###"
    if   Value b"k) \\n" Equal Value(b"\"v\"")
    if   Value b"\xc3\xa9" Equal Value(b"a b")
    if   Value b"O'Brien" Equal Value(b"{\"x\":1}")
    "###);
}

#[test]
fn other_spaces_separate_words_only_where_etcdctl_finds_no_request() {
    let text = "\ndel a\u{3000}z\nput a\u{a0}b c\u{3000}\nput a\u{3000}b\nget\u{a0}a\n";
    insta::assert_snapshot!(parse_and_format(text), @r###"
    then del b"a\xe3\x80\x80z"..b""
    then put b"a\xc2\xa0b" = b"c" lease 0
    then put b"a" = b"b" lease 0
    then get b"a"..b"" limit 0 keys_only false
    "###);
}

#[test]
fn go_style_flags_are_accepted() {
    let text = "\nget k --prefix=true --limit 1 --limit=\"2\" --print-value-only\ndel k --prefix --prefix=false\n\
                del a b --range\nput k -- --prev-kv=true\nput k -1\n";
    insta::assert_snapshot!(parse_and_format(text), @r###"
    then get b"k"..b"l" limit 2 keys_only false
    then del b"k"..b""
    then del b"a"..b"b"
    then put b"k" = b"--prev-kv=true" lease 0
    then put b"k" = b"-1" lease 0
    "###);
}

#[test]
fn errors_name_the_line() {
    let mut out = String::new();
    // A script has three parts, separated by empty lines: compares, success requests and failure
    // requests. A leading `\n` therefore skips the compares.
    for text in [
        "mod key > 0\n",
        "mod(\"key\"\n",
        "mod(key) >\n",
        "mod(key) >= 0\n",
        "mod(key) > x\n",
        "size(key) > 0\n",
        "lease(key) = xyz\n",
        "mod(key) > 0 1\n",
        "mod(\"key) > 0\n",
        "mod(k) > 0\n\nput k\n",
        "\nput k 1\nget\n",
        "\nfrobnicate k\n",
        "\nget k --frobnicate\n",
        "\nput k \"\\q\"\n",
        "\nput k \"\\xg0\"\n",
        "\nget a b --prefix\n",
        "\n\n\nput k v\n",
        "\nput k two words\n",
        "\nput k 'it''s'\n",
        "\ndel a\"b c\"\n",
        "value(\u{201c}k\u{201d}) = v\n",
        "mod(k) > 0\r\rdel k\r",
        "\n\x1b[1mdel k\n",
    ] {
        write!(out, "{text:?}\n  {}", parse_and_format(text)).unwrap();
    }

    insta::assert_snapshot!(out, @r###"
    "mod key > 0\n"
      error: line 1: expected a compare such as mod("key") > "0"
    "mod(\"key\"\n"
      error: line 1: expected a compare such as mod("key") > "0"
    "mod(key) >\n"
      error: line 1: expected a compare such as mod("key") > "0"
    "mod(key) >= 0\n"
      error: line 1: unknown operator ">=", use one of = != > <
    "mod(key) > x\n"
      error: line 1: mod must be compared with a number, not with "x"
    "size(key) > 0\n"
      error: line 1: unknown compare "size", use version, create, mod, value or lease
    "lease(key) = xyz\n"
      error: line 1: expected a lease ID in hexadecimal, such as 694d77aa9e38260f
    "mod(key) > 0 1\n"
      error: line 1: unexpected text after the compare: "1"
    "mod(\"key) > 0\n"
      error: line 1: the quote " is not closed
    "mod(k) > 0\n\nput k\n"
      error: line 3: put needs a value in a transaction
    "\nput k 1\nget\n"
      error: line 3: the following required arguments were not provided: <KEY>
    "\nfrobnicate k\n"
      error: line 2: unrecognized request 'frobnicate', expected get, put or del
    "\nget k --frobnicate\n"
      error: line 2: unexpected argument '--frobnicate' found; a key or value needs quotes if it has spaces, and -- before it if it begins with -
    "\nput k \"\\q\"\n"
      error: line 2: unknown escape \q: write \\ for a backslash, or use single quotes
    "\nput k \"\\xg0\"\n"
      error: line 2: \xg0 is not a valid escape, such as \x7f, \177, \u00e9 or \U0001f980
    "\nget a b --prefix\n"
      error: line 2: the argument '[RANGE_END]' cannot be used with '--prefix'
    "\n\n\nput k v\n"
      error: line 4: text after the failure requests; a transaction has three parts
    "\nput k two words\n"
      error: line 2: unexpected argument 'words' found; a key or value needs quotes if it has spaces, and -- before it if it begins with -
    "\nput k 'it''s'\n"
      error: line 2: text directly after the closing quote ': put the whole key or value in one pair of quotes
    "\ndel a\"b c\"\n"
      error: line 2: quotes in the middle of a word do not protect a space, so this would be a range: quote the entire key
    "value(“k”) = v\n"
      error: line 1: expected a compare such as mod("key") > "0" (the line contains U+201C, a typographic quote, which does not quote)
    "mod(k) > 0\r\rdel k\r"
      error: line 1: unexpected text after the compare: "del k" (the line contains U+000D, a carriage return, which alone does not end a line)
    "\n\u{1b}[1mdel k\n"
      error: line 2: unrecognized request 'del', expected get, put or del (the line contains U+001B, a control character)
    "###);
}
